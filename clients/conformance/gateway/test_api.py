"""Checks the gateway against its OpenAPI document, and runs the examples of its guide."""

import json
import math
import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
import requests
import schemathesis

GUIDE = Path(__file__).parents[3] / "docs/guide/gateway.md"
PUBLISHED = Path(__file__).parents[3] / "docs/reference/openapi.json"


@pytest.fixture(scope="module")
def url():
    flags = ["--listen", "127.0.0.1:0", "--config", os.environ["TEST_CLIENT_CONFIG"]]
    command = [os.environ["TEST_SERVER_BINARY"], "gateway", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as gateway:
        yield gateway.stdout.readline().split()[-1]
        gateway.terminate()
        assert gateway.wait() == 0


def breaks_a_listed_rule(body):
    """The rules that the document lists under status 422."""
    if "room" in body:
        return {"", ".", ".."} & set(body["room"].split("/")) or len((body.get("message") or "").encode()) > 500
    keys = [entry if isinstance(entry, str) else entry["key"] for entry in body.get("keys") or [body["key"]]]
    dismissal = body.get("dismiss") or body.get("reopen") or {}
    return (
        any(len(key.encode()) > 128 for key in keys)
        or len(set(keys)) < len(keys)
        or (body.get("min_work_ms") or 0) > 1000 * math.ceil(body.get("lease_s", 0))
        or len(dismissal.get("reason", "").encode()) > 64
        or not set(dismissal.get("keys") or []) <= set(keys)
        or isinstance(body.get("token"), float)
        or int(body.get("token", 1)) >= 2**64
    )


@schemathesis.check
def refusal_is_listed(context, response, case):
    if response.status_code == 422 and case.meta.generation.mode.is_positive:
        assert breaks_a_listed_rule(case.body), response.text


@schemathesis.hook
def before_call(context, case, kwargs):
    """Each id serves one acquire."""
    if case.meta.generation.mode.is_positive and isinstance(case.body, dict) and case.body.get("id"):
        case.body.update(id=uuid.uuid4().hex)


@schemathesis.hook
def after_call(context, case, response):
    """Releases each grant, because a later case could otherwise wait minutes for it."""
    if case.path == "/v1/acquire" and response.status_code == 200:
        body = {"key": case.body.get("key"), "keys": case.body.get("keys"), "token": response.json()["token"]}
        requests.post(response.request.url.replace("acquire", "release"), json=body, timeout=60).raise_for_status()


def test_published_document_is_up_to_date(url):
    served = requests.get(f"{url}/openapi.json", timeout=60).json()
    assert json.loads(PUBLISHED.read_text()) == served, f"save a gateway's /openapi.json as {PUBLISHED}"


def test_requests_and_responses_match_the_document(url, tmp_path):
    config = tmp_path / "schemathesis.toml"
    # 423 is an outcome of a valid acquire, 404 is an unknown room, and `refusal_is_listed` checks each 422.
    config.write_text("checks.positive_data_acceptance.expected-statuses = [200, 404, 422, 423]")
    command = [Path(sys.executable).with_name("schemathesis"), "--config-file", config, "run", f"{url}/openapi.json"]
    command += ["--generation-deterministic", "--suppress-health-check=all", "--request-timeout=60"]
    command += ["--checks=all", "--phases=examples,coverage,fuzzing"]
    subprocess.run(command, env={**os.environ, "SCHEMATHESIS_HOOKS": __file__}, check=True)


@pytest.mark.parametrize("language", ["sh", "ruby"])
def test_example_of_the_guide(language, url):
    source = GUIDE.read_text().split(f"```{language}\n")[1].split("```")[0]
    output = subprocess.check_output([language], input=source.replace("http://127.0.0.1:8225", url), text=True)
    sale, release = output.splitlines()
    assert sale.split()[-1].isdigit() and '"released":true' in release
