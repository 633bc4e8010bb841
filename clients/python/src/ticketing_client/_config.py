"""Settings and the `client.toml` file."""

from __future__ import annotations

import ipaddress
import os
import re
import ssl
import sys
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any

from ._errors import InvalidArgumentError
from ._limits import NAME_MAX_BYTES, TOKEN_MIN_BYTES

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_FILE_KEYS = {"connect": list, "identity": str, "token_file": str, "tls_ca": str, "resume": bool}


@dataclass(frozen=True)
class Config:
    """A client's settings. Invalid values raise `InvalidArgumentError`."""

    connect: str | Sequence[str]
    """The server's `host:port`, or the cluster's 3 or 5 addresses in slot order."""
    _: KW_ONLY
    identity: str | None = None
    """The output of `ticketing cluster fingerprint`, or `None` for a single server."""
    token: str | bytes = field(default=b"", repr=False)
    """The client token, a secret of at least 16 bytes. Required unless on loopback."""
    tls: ssl.SSLContext | None = None
    """Enables TLS. Certificates are checked against each address's host."""
    resume: bool = False
    """Whether a waiter keeps its place when its connection or the leader fails.

    If false, such an acquire raises `IndeterminateError`."""
    name: str | None = None
    """The name shown to operators: up to 64 printable ASCII characters, by default `host:pid`."""
    silence_timeout: float = 3.0
    """Seconds of silence, 1 to 3,600, after which a connection with requests is closed."""

    @classmethod
    def from_file(cls, path: str | os.PathLike[str]) -> Config:
        """Load a `client.toml`. `TICKETING_CLIENT_TOKEN` takes precedence over its `token_file`.

        Raises:
            InvalidArgumentError: The file, or a file that it names, is unreadable or invalid.
        """
        try:
            return cls(**_read_settings(Path(path)))
        except (OSError, ValueError) as error:
            raise InvalidArgumentError(f"{path}: {error}") from error

    @property
    def addresses(self) -> list[str]:
        """`connect` as a list."""
        return [self.connect] if isinstance(self.connect, str) else list(self.connect)

    @property
    def domain(self) -> str:
        """The issuer of fencing tokens. Tokens are comparable only within one domain."""
        if self.identity is None:
            return f"single:{self.addresses[0]}"
        return f"cluster:{self.identity.lower()}"

    def __post_init__(self) -> None:
        hosts = [split_address(address)[0] for address in self.addresses]
        if len(hosts) not in ((1,) if self.identity is None else (3, 5)):
            raise InvalidArgumentError(
                f"{len(hosts)} addresses: give one without an identity, or 3 or 5 with one"
            )
        if len(set(self.addresses)) < len(hosts):
            raise InvalidArgumentError("an address is listed twice; list each node once")
        if self.identity is not None and not re.fullmatch("[0-9a-fA-F]{64}", self.identity):
            raise InvalidArgumentError(
                "identity must be the 64 hex digits from `ticketing cluster fingerprint`"
            )
        if not self.token and not all(map(_is_loopback, hosts)):
            raise InvalidArgumentError("a client token is required for non-loopback addresses")
        if 0 < len(os.fsencode(self.token)) < TOKEN_MIN_BYTES:
            raise InvalidArgumentError(f"the client token needs at least {TOKEN_MIN_BYTES} bytes")
        if not re.fullmatch(f"[ -~]{{0,{NAME_MAX_BYTES}}}", self.name or ""):
            raise InvalidArgumentError(
                f"name must be at most {NAME_MAX_BYTES} printable ASCII characters"
            )
        if not 1 <= self.silence_timeout <= 3600:
            raise InvalidArgumentError("silence_timeout must be 1 to 3600 s")


def split_address(address: str) -> tuple[str, int]:
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+)):([0-9]{1,5})", str(address))
    if not match or not 0 < int(match[3]) < 1 << 16:
        raise InvalidArgumentError(f"address {address!r}: expected host:port or [IPv6]:port")
    return match[1] or match[2], int(match[3])


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _read_settings(path: Path) -> dict[str, Any]:
    settings: dict[str, Any] = tomllib.loads(path.read_text("utf-8"))
    for key, value in settings.items():
        if key not in _FILE_KEYS:
            raise ValueError(f"unknown key {key!r}; expected one of {', '.join(_FILE_KEYS)}")
        if not isinstance(value, _FILE_KEYS[key]):
            raise ValueError(f"{key} must be a {_FILE_KEYS[key].__name__}")
    if "connect" not in settings:
        raise ValueError("connect is missing; list the server addresses")

    token_file = settings.pop("token_file", None)
    if token := os.environ.get("TICKETING_CLIENT_TOKEN"):
        settings["token"] = token.removesuffix("\n")
    elif token_file is not None:
        settings["token"] = (path.parent / token_file).read_bytes().rstrip()
        if not settings["token"]:
            raise ValueError(f"token_file {token_file} is empty")

    if (tls_ca := settings.pop("tls_ca", None)) is not None:
        settings["tls"] = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            settings["tls"].load_verify_locations(path.parent / tls_ca)
        except OSError as error:
            raise ValueError(f"tls_ca {tls_ca}: {error}") from error
    return settings
