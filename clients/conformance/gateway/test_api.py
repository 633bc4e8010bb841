"""Checks the gateway against its OpenAPI document, and runs the examples of its guide."""

import json
import math
import os
import subprocess
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import requests
import schemathesis

GUIDE = Path(__file__).parents[3] / "docs/guide/gateway.md"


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


def test_requests_and_responses_match_the_document(url, tmp_path):
    config = tmp_path / "schemathesis.toml"
    # 423 is an outcome of a valid acquire, 404 is an unknown room, and `refusal_is_listed` checks each 422.
    config.write_text("checks.positive_data_acceptance.expected-statuses = [200, 404, 422, 423]")
    command = [Path(sys.executable).with_name("schemathesis"), "--config-file", config, "run", f"{url}/openapi.json"]
    command += ["--generation-deterministic", "--suppress-health-check=all", "--request-timeout=60"]
    command += ["--checks=all", "--phases=examples,coverage,fuzzing"]
    subprocess.run(command, env={**os.environ, "SCHEMATHESIS_HOOKS": __file__}, check=True)


def run_example(language, url):
    source = GUIDE.read_text().split(f"```{language}\n")[1].split("```")[0]
    source = source.replace("http://127.0.0.1:8225", url)
    return subprocess.run([language], input=source, text=True, capture_output=True, check=False)


@pytest.mark.parametrize("language", ["sh", "ruby"])
def test_example_of_the_guide(language, url):
    result = run_example(language, url)
    sale, release = result.stdout.splitlines()
    assert result.returncode == 0 and sale.split()[-1].isdigit() and '"released":true' in release


@pytest.mark.parametrize("language", ["sh", "ruby"])
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    "status, release, lost_if",
    [
        (200, {"released": True, "retried": False}, "never"),
        (200, {"released": False, "retried": False}, "always"),
        (200, {"released": False, "retried": True}, "late"),
        (424, {"code": "indeterminate", "detail": "no reply"}, "late"),
        (None, None, "late"),
    ],
)
def test_example_of_the_guide_fails_if_its_lock_was_lost(language, is_late, status, release, lost_if):
    class Gateway(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            if self.path == "/v1/acquire":
                self.reply(200, {"token": "7", "valid_for_ms": 0 if is_late else 250_000})
            elif status:
                self.reply(status, release)

        def reply(self, status, body):
            self.send_response(status)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Gateway) as gateway:
        threading.Thread(target=gateway.serve_forever, args=[0.01]).start()
        try:
            result = run_example(language, f"http://127.0.0.1:{gateway.server_port}")
        finally:
            gateway.shutdown()
    is_lost = lost_if == "always" or (lost_if == "late" and is_late)
    assert (result.returncode != 0, "lock was lost" in result.stderr) == (is_lost, is_lost), result
