import os
import re
from pathlib import Path

from prometheus_client import REGISTRY
from readme import run_example
from services import poll


def test_example_for_tests_needs_no_server():
    run_example("Testing without a server")["test_sell"]()


def test_the_servers_readme(config, capsys):
    text = (Path(__file__).parents[3] / "README.md").read_text()
    example = re.search("```python\n(.*?)```", text, re.DOTALL)[1]
    exec(example.replace("127.0.0.1:5225", config.addresses[0]), {})
    assert int(capsys.readouterr().out) > 0


def test_metrics(config, key, monkeypatch):
    monkeypatch.chdir(os.path.dirname(os.environ["TEST_CLIENT_CONFIG"]))
    with run_example("Metrics")["client"] as client:
        client.acquire(key, lease=250).release()
    sample = REGISTRY.get_sample_value
    poll(lambda: sample("lock_disconnects_total", {"address": config.addresses[0]}))
    assert sample("lock_wait_seconds_count", {"outcome": "acquired"}) == 1
    assert sample("lock_hold_seconds_count", {"outcome": "released"}) == 1
