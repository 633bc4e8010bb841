import os
import uuid
from contextlib import ExitStack

import pytest
from services import Services

from ticketing_client import Client, Config


@pytest.fixture
def config():
    if "TEST_CLIENT_CONFIG" not in os.environ:
        pytest.fail("this test needs a server; run `make test-clients CLIENT=python`")
    return Config.from_file(os.environ["TEST_CLIENT_CONFIG"])


@pytest.fixture
def client(config):
    with Client(config) as client:
        yield client


@pytest.fixture
def key(config):
    """A new key, which must be free after the test. Tests use leases that outlast this check."""
    key = uuid.uuid4().hex
    yield key
    with Client(config) as client:
        client.acquire(key, lease=30, wait=20).release()


@pytest.fixture
def services():
    with ExitStack() as cleanup:
        yield Services(cleanup)
