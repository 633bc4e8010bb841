"""Checks the gateway against its OpenAPI document, and runs the examples of its guide."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import requests
import schemathesis

GUIDE = Path(__file__).parents[2] / "docs/guide/gateway.md"


@pytest.fixture(scope="module")
def url():
    flags = ["--listen", "127.0.0.1:0", "--config", os.environ["TEST_CLIENT_CONFIG"]]
    command = [os.environ["TEST_SERVER_BINARY"], "gateway", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as gateway:
        yield gateway.stdout.readline().split()[-1]
        gateway.terminate()
        assert gateway.wait() == 0


@schemathesis.hook
def after_call(context, case, response):
    """Releases each grant, because a later case could otherwise wait minutes for it."""
    if case.path == "/v1/acquire" and response.status_code == 200:
        body = {"key": case.body.get("key"), "keys": case.body.get("keys"), "token": response.json()["token"]}
        requests.post(response.request.url.replace("acquire", "release"), json=body, timeout=60).raise_for_status()


def test_responses_match_the_document(url):
    command = [Path(sys.executable).with_name("schemathesis"), "run", f"{url}/openapi.json"]
    command += ["--generation-deterministic", "--suppress-health-check=all", "--request-timeout=60"]
    # A schema cannot say that keys are distinct and measured in bytes, so some valid cases get a 400.
    command += ["--exclude-checks=positive_data_acceptance", "--phases=examples,coverage,fuzzing"]
    subprocess.run(command, env={**os.environ, "SCHEMATHESIS_HOOKS": __file__}, check=True)


@pytest.mark.parametrize("language", ["sh", "ruby"])
def test_example_of_the_guide(language, url):
    source = GUIDE.read_text().split(f"```{language}\n")[1].split("```")[0]
    output = subprocess.check_output([language], input=source.replace("http://127.0.0.1:8225", url), text=True)
    sale, release = output.splitlines()
    assert sale.split()[-1].isdigit() and '"released":true' in release
