import copy
import dataclasses
import json
import pickle
import pprint
import socket
import ssl
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from ticketing_client import Client, Config, InvalidArgumentError

SECRET = "the-secret-client-token"


def test_no_serializer_shows_the_token(tmp_path):
    (tmp_path / "token").write_text(SECRET)
    literal, from_file = Config("a:1", token=SECRET), Config("a:1", token_file=tmp_path / "token")
    for config in (literal, from_file):
        deep = json.dumps(vars(config), default=lambda it: getattr(it, "__dict__", repr(it)))
        views = [config, vars(Client(config)), dataclasses.asdict(config), deep]
        assert SECRET not in pprint.pformat(views)
    with pytest.raises(TypeError, match="token_file"):
        pickle.dumps(literal)
    pickled = pickle.dumps(from_file)
    assert SECRET.encode() not in pickled
    copies = [literal, pickle.loads(pickled), copy.deepcopy(literal), dataclasses.replace(literal)]
    assert len({config._secret.sign(b"") for config in copies}) == 1


@pytest.mark.parametrize(
    "text", ["token = '{}'", "a = '{}", "{}\xff", "connect = ['u:{}@a:1']", "{} = 1"]
)
def test_error_reporters_cannot_find_a_secret_in_an_invalid_file(tmp_path, text):
    (tmp_path / "client.toml").write_text(text.format(SECRET), "latin-1")
    with pytest.raises(InvalidArgumentError) as caught:
        Config.from_file(tmp_path / "client.toml")
    report = traceback.TracebackException.from_exception(caught.value, capture_locals=True)
    assert SECRET not in "".join(report.format())


async def async_hook(_):
    pass


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("connect", None),
        ("connect", [f"localhost:{port}" for port in range(1, 18)]),
        ("resume", "false"),
        ("tls", True),
        ("token", 7),
        ("silence_timeout", timedelta(days=1)),
        ("on_event", async_hook),
    ],
)
def test_invalid_setting_is_named(name, value):
    with pytest.raises(InvalidArgumentError, match=name):
        Config(**{"connect": "localhost:1", "identity": "ab" * 32, name: value})


def test_byte_order_mark_is_ignored(tmp_path):
    (tmp_path / "client.toml").write_text("connect = ['localhost:1']", "utf-8-sig")
    assert Config.from_file(tmp_path / "client.toml").addresses == ["localhost:1"]


def test_tls_alert_may_also_mean_the_admin_port():
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        client = Client(Config(f"127.0.0.1:{server.getsockname()[1]}", identity="ab" * 32))
        ready = pool.submit(client.ready, 30)
        with client, server.accept()[0], server.accept()[0] as probe:
            probe.sendall(b"\x15\x03")
            assert "client port" in str(ready.exception())


def test_environment_token_applies_only_to_from_file(tmp_path, monkeypatch):
    monkeypatch.setenv("TICKETING_CLIENT_TOKEN", SECRET)
    (tmp_path / "token").write_text("f" * 16)
    path = tmp_path / "client.toml"
    path.write_text("connect = ['a:1']\ntoken_file = 'token'")
    assert Config("a:1", token_file=tmp_path / "token")._secret.length == 16
    assert Config.from_file(path, token="t" * 17)._secret.length == 17
    config = Config.from_file(path)
    assert config._secret.length == pickle.loads(pickle.dumps(config))._secret.length == len(SECRET)


def test_tls_conflicts_with_tls_ca():
    with pytest.raises(InvalidArgumentError, match="either tls or tls_ca"):
        Config("localhost:1", tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tls_ca="ca.pem")
