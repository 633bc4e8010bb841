"""Settings and the `client.toml` file."""

from __future__ import annotations

import hmac
import ipaddress
import os
import re
import ssl
import sys
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, fields
from functools import cached_property
from pathlib import Path
from typing import Any

from ._arguments import Duration, check_callback, seconds
from ._errors import InvalidArgumentError
from ._events import Hook
from ._limits import NAME_MAX_BYTES, SEEDS_MAX, TOKEN_MIN_BYTES

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_FILE_KEYS = {"connect": list, "identity": str, "token_file": str, "tls_ca": str, "resume": bool}


class Secret:
    """A client token. Only its keyed HMAC state is kept, so no serializer can find the bytes."""

    def __init__(self, token: str | bytes) -> None:
        self.length = len(os.fsencode(token))
        self._keyed = hmac.new(os.fsencode(token), digestmod="sha256")

    def sign(self, message: bytes) -> bytes:
        mac = self._keyed.copy()
        mac.update(message)
        return mac.digest()

    def __repr__(self) -> str:
        return "<redacted>"

    def __deepcopy__(self, _memo: object) -> Secret:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError("a client token cannot be pickled; use token_file in place of token")


class _EnvironmentSecret(Secret):
    def __reduce__(self) -> tuple[Any, ...]:
        """Unpickling reads the environment again."""
        return _environment_secret, ()


def _environment_secret() -> Secret | None:
    secret = _EnvironmentSecret(os.environ.get("TICKETING_CLIENT_TOKEN", "").removesuffix("\n"))
    return secret if secret.length else None


@dataclass(frozen=True)
class Config:
    """A client's settings. Invalid values and unreadable files raise `InvalidArgumentError`."""

    connect: str | Sequence[str]
    """A single server's `host:port`, or 1 to 16 addresses of a cluster in any order."""
    _: KW_ONLY
    identity: str | None = None
    """The output of `ticketing cluster fingerprint`, or `None` for a single server."""
    token: str | bytes | Secret | None = None
    """The client token, at least 16 bytes. Required unless on loopback. It cannot be read back."""
    token_file: str | os.PathLike[str] | None = None
    """The file with the token, read if there is no `token`."""
    tls_ca: str | os.PathLike[str] | None = None
    """Enables TLS, and trusts only the certificates in this PEM file."""
    tls: ssl.SSLContext | None = None
    """Enables TLS with your own context. Setting `tls_ca` too is an error."""
    resume: bool = False
    """Whether a waiter keeps its place when its connection or the leader fails.

    If false, such an acquire raises `IndeterminateError`."""
    name: str | None = None
    """The name shown to operators: up to 64 printable ASCII characters, by default `host:pid`."""
    silence_timeout: Duration = 3.0
    """The silence, 1 s to 1 h, after which a connection with outstanding requests is closed."""
    on_event: Hook | None = None
    """Receives each `Event` on a background thread, or on a greenlet after monkey patching."""

    @classmethod
    def from_file(cls, path: str | os.PathLike[str], **settings: Any) -> Config:
        """Load a `client.toml`. `settings` add to those of the file, or replace them.

        `TICKETING_CLIENT_TOKEN` takes precedence over `token_file`, but not over `token`.

        Raises:
            InvalidArgumentError: The file, or a file that it names, is unreadable or invalid.
        """
        if settings.get("token") is None:
            settings["token"] = _environment_secret()
        try:
            return cls(**_read_settings(Path(path)) | settings)
        except OSError as error:
            path, problem = _redact(path), str(error.strerror)
        except ValueError as error:
            problem = str(error)
        # Not chained, because a parser's exception holds the text, which may contain a secret.
        raise InvalidArgumentError(f"{path}: {problem}")

    @property
    def addresses(self) -> list[str]:
        """`connect` as a list."""
        return [self.connect] if isinstance(self.connect, str) else list(self.connect)

    def __post_init__(self) -> None:
        if isinstance(self.token, str | bytes):
            object.__setattr__(self, "token", Secret(self.token))
        self._check_types()
        hosts = [split_address(address)[0] for address in self.addresses]
        if not 1 <= len(hosts) <= (1 if self.identity is None else SEEDS_MAX):
            raise InvalidArgumentError(
                f"connect has {len(hosts)} addresses: give one, or up to {SEEDS_MAX} and identity"
            )
        if len(set(self.addresses)) < len(hosts):
            raise InvalidArgumentError("an address is listed twice; list each node once")
        if self.identity is not None and not re.fullmatch("[0-9a-fA-F]{64}", self.identity):
            raise InvalidArgumentError(
                "identity must be the 64 hex digits from `ticketing cluster fingerprint`"
            )
        for host in hosts:
            self._check_host(host)
        if 0 < self._secret.length < TOKEN_MIN_BYTES:
            raise InvalidArgumentError(f"the client token needs at least {TOKEN_MIN_BYTES} bytes")
        if not re.fullmatch(f"[ -~]{{0,{NAME_MAX_BYTES}}}", self.name or ""):
            raise InvalidArgumentError(
                f"name must be at most {NAME_MAX_BYTES} printable ASCII characters"
            )
        # Computing these validates them.
        _ = self._silence_s, self._tls_context

    def __getstate__(self) -> dict[str, Any]:
        """A copy reads `token_file` and `tls_ca` again."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def _check_types(self) -> None:
        check_callback("on_event", self.on_event)
        for name, allowed, description in (
            ("connect", Sequence, "a str or a list"),
            ("identity", str | None, "a str"),
            ("token", Secret | None, "a str or bytes"),
            ("token_file", str | os.PathLike | None, "a path"),
            ("tls_ca", str | os.PathLike | None, "a path"),
            ("resume", bool, "a bool"),
            ("name", str | None, "a str"),
        ):
            if not isinstance(getattr(self, name), allowed):
                raise InvalidArgumentError(f"{name} must be {description}")
        # Monkey patching replaces the class, so `isinstance` would reject older contexts.
        if self.tls is not None and not hasattr(self.tls, "wrap_bio"):
            raise InvalidArgumentError("tls must be an ssl.SSLContext; for a PEM file, use tls_ca")

    def _check_host(self, host: str) -> None:
        if not self._secret.length and not _is_loopback(host):
            raise InvalidArgumentError(f"{host} is not on loopback, so set token_file or token")

    @cached_property
    def _silence_s(self) -> float:
        return seconds("silence_timeout", self.silence_timeout, 1, 3600)

    @cached_property
    def _secret(self) -> Secret:
        if isinstance(self.token, Secret):
            return self.token
        if self.token_file is None:
            return Secret("")
        try:
            secret = Secret(Path(self.token_file).read_bytes().rstrip())
        except OSError as error:
            path = _redact(self.token_file)
            raise InvalidArgumentError(f"token_file {path}: {error.strerror}") from None
        if not secret.length:
            raise InvalidArgumentError(f"token_file {self.token_file} is empty")
        return secret

    @cached_property
    def _tls_context(self) -> ssl.SSLContext | None:
        if self.tls_ca is None:
            return self.tls
        if self.tls is not None:
            raise InvalidArgumentError("set either tls or tls_ca; to use tls, pass tls_ca=None")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            context.load_verify_locations(self.tls_ca)
        except OSError as error:
            raise InvalidArgumentError(f"tls_ca {_redact(self.tls_ca)}: {error}") from error
        return context


def split_address(address: str) -> tuple[str, int]:
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+)):([0-9]{1,5})", str(address))
    if not match or not 0 < int(match[3]) < 1 << 16:
        # A URL may have a password.
        shown = _redact(str(address).rpartition("@")[2])
        raise InvalidArgumentError(f"address {shown!r}: expected only host:port or [IPv6]:port")
    return match[1] or match[2], int(match[3])


def _redact(value: str | os.PathLike[str]) -> str:
    """Hide a value that may be a misplaced token or key: a long one with no extension or port."""
    text = os.fspath(value)
    is_plain = len(text) < TOKEN_MIN_BYTES or re.search(r"[.:][a-z0-9]{1,9}/?\Z", text)
    return text if is_plain else "<redacted>"


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _read_settings(path: Path) -> dict[str, Any]:
    settings: dict[str, Any] = tomllib.loads(path.read_text("utf-8-sig"))
    for key, value in settings.items():
        if key not in _FILE_KEYS:
            # A base64 token with padding looks like a key.
            shown = f" {key!r}" if len(key.encode()) < TOKEN_MIN_BYTES else ""
            raise ValueError(f"unknown key{shown}; expected one of {', '.join(_FILE_KEYS)}")
        if not isinstance(value, _FILE_KEYS[key]):
            raise ValueError(f"{key} must be a {_FILE_KEYS[key].__name__}")
    if "connect" not in settings:
        raise ValueError("connect is missing; list the server addresses")
    for key in settings.keys() & {"token_file", "tls_ca"}:
        settings[key] = path.absolute().parent / settings[key]
    return settings
