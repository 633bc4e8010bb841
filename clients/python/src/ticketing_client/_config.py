"""A client's settings."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, fields
from functools import cached_property
from pathlib import Path
from typing import Any

from ._address import WHITESPACE, Address, parse_address
from ._arguments import Duration, check_callback, seconds
from ._config_file import read_settings
from ._errors import InvalidArgumentError
from ._events import Hook
from ._files import parse_file
from ._limits import NAME_MAX_BYTES, SEEDS_MAX
from ._token import Secret, environment_secret, parse_token, secret_of
from ._trust import Trust


@dataclass(frozen=True)
class Config:
    """A client's settings. Invalid values and unreadable files raise `InvalidArgumentError`."""

    connect: str | Sequence[str]
    """A single server's `host:port`, or 1 to 16 addresses of a cluster in any order."""
    _: KW_ONLY
    identity: str | None = None
    """The output of `ticketing cluster fingerprint`, or `None` for a single server."""
    token: str | bytes | Secret | None = None
    """The client token. Required unless on loopback. It cannot be read back.

    Blanks around its lines are ignored, and at least 16 bytes must remain."""
    token_file: str | os.PathLike[str] | None = None
    """The file with the token, read if there is no `token`."""
    tls_ca: str | os.PathLike[str] | None = None
    """Enables TLS, and trusts only the certificates in this PEM file.

    They may be roots, intermediate CAs or the servers' own."""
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
            settings["token"] = environment_secret()
        settings = read_settings(Path(path)) | settings
        try:
            return cls(**settings)
        except InvalidArgumentError as error:
            problem = str(error)
        # Error reporters print the variables of each frame, and an address may have a password.
        del settings
        raise InvalidArgumentError(f"{path}: {problem}")

    @property
    def addresses(self) -> list[str]:
        """`connect` as a list, without surrounding whitespace."""
        addresses = [self.connect] if isinstance(self.connect, str) else self.connect
        return [str(address).strip(WHITESPACE) for address in addresses]

    def __post_init__(self) -> None:
        if isinstance(self.token, str | bytes):
            object.__setattr__(self, "token", secret_of(self.token))
        self._check_types()
        count = len(self.addresses)
        if not 1 <= count <= (1 if self.identity is None else SEEDS_MAX):
            raise InvalidArgumentError(
                f"connect has {count} addresses: give one, or up to {SEEDS_MAX} and identity"
            )
        if len(set(map(self._endpoint, self.addresses))) < count:
            raise InvalidArgumentError("an address is listed twice; list each node once")
        if self.identity is not None:
            object.__setattr__(self, "identity", _parse_identity(self.identity))
        if not re.fullmatch(f"[ -~]{{0,{NAME_MAX_BYTES}}}", self.name or ""):
            raise InvalidArgumentError(
                f"name must be at most {NAME_MAX_BYTES} printable ASCII characters"
            )
        # Computing these validates them.
        _ = self._silence_s, self._secret, self._trust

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

    def _endpoint(self, address: str) -> Address:
        """Check a configured or advertised address."""
        server = parse_address(address)
        if not server.is_loopback and not self._secret.length:
            raise InvalidArgumentError(
                f"{server.host} is not on loopback, so set token_file or token"
            )
        return server

    def _tls_context(self) -> ssl.SSLContext | None:
        return self._trust.context() if self._trust else self.tls

    @cached_property
    def _silence_s(self) -> float:
        return seconds("silence_timeout", self.silence_timeout, 1, 3600)

    @cached_property
    def _secret(self) -> Secret:
        if isinstance(self.token, Secret):
            return self.token
        if self.token_file is None:
            return Secret(b"")
        return Secret(parse_file("token_file", self.token_file, parse_token))

    @cached_property
    def _trust(self) -> Trust | None:
        if self.tls_ca is None:
            return None
        if self.tls is not None:
            raise InvalidArgumentError("set either tls or tls_ca; to use tls, pass tls_ca=None")
        return parse_file("tls_ca", self.tls_ca, Trust)


def _parse_identity(text: str) -> str:
    identity = text.strip(WHITESPACE)
    if not re.fullmatch("[0-9a-fA-F]{64}", identity):
        raise InvalidArgumentError(
            "identity must be the 64 hex digits from `ticketing cluster fingerprint`"
        )
    return identity.lower()
