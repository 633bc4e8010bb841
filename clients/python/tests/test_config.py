import copy
import dataclasses
import json
import pickle
import pprint
import random
import socket
import ssl
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest

from ticketing_client import Client, Config, InvalidArgumentError, _connect
from ticketing_client._token import BLANKS, parse_token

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


@pytest.mark.parametrize("setting", ["token_file", "tls_ca"])
def test_error_reporters_cannot_find_a_secret_in_a_named_file(tmp_path, setting):
    (tmp_path / "file").write_bytes(b"\xff\xfe\0" + SECRET.encode())
    with pytest.raises(InvalidArgumentError) as caught:
        Config("localhost:1", **{setting: tmp_path / "file"})
    report = traceback.TracebackException.from_exception(caught.value, capture_locals=True)
    assert SECRET not in "".join(report.format())


def test_token_ignores_padding_and_parses_to_itself():
    generator = random.Random(1)

    def pick(*pieces):
        return "".join(generator.choices(pieces, k=generator.randrange(12)))

    for _ in range(2_000):
        text = pick(*BLANKS, "\n", "0123456789", "é", "\v", "\0") + SECRET + pick("=", " ", "\n")
        padded = "\ufeff" + pick(*BLANKS, "\n") + text.replace("\n", "\r\n") + pick(*BLANKS, "\n")
        token = parse_token(text.encode())
        assert token == parse_token(token) == parse_token(padded.encode())
        binary = b"\x80" + text.encode() + b"\r"
        assert parse_token(binary + pick("\n").encode()) == binary


def test_token_in_code_is_read_like_a_file():
    tokens = [SECRET, f"\ufeff{SECRET}\r\n", f" {SECRET}\n".encode()]
    assert len({Config("a:1", token=token)._secret.sign(b"") for token in tokens}) == 1
    assert Config("localhost:1", token="")._secret.length == 0
    with pytest.raises(InvalidArgumentError, match="16 bytes"):
        Config("localhost:1", token=" " * 16)


def test_final_dot_is_dialed_but_not_verified(monkeypatch):
    monkeypatch.setattr(_connect, "_open", dial := Mock())
    context = Mock(**{"wrap_bio.side_effect": OSError})
    with pytest.raises(ConnectionError):
        _connect.connect(Config("a:1", token=SECRET, tls=context), "Node.Example.com.:5225")
    dial.assert_called_once_with("node.example.com.", 5225)
    assert context.wrap_bio.call_args.kwargs["server_hostname"] == "node.example.com"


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
