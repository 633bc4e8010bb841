"""The client token."""

from __future__ import annotations

import codecs
import hmac
import os
from typing import Any

from ._errors import InvalidArgumentError
from ._limits import TOKEN_MIN_BYTES

# The characters that editors, shells and web pages leave around a token's lines.
BLANKS = " \t\r\f\u00a0\u200b\ufeff"


class Secret:
    """A client token. Only its keyed HMAC state is kept, so no serializer can find the bytes."""

    def __init__(self, token: bytes) -> None:
        self.length = len(token)
        self._keyed = hmac.new(token, digestmod="sha256")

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
        return environment_secret, ()


def environment_secret() -> Secret | None:
    secret = secret_of(os.environ.get("TICKETING_CLIENT_TOKEN", ""), _EnvironmentSecret)
    return secret if secret.length else None


def secret_of(value: str | bytes, secret_type: type[Secret] = Secret) -> Secret:
    """An empty value means no token."""
    try:
        # This restores the bytes of an environment variable, even if they are not UTF-8.
        return secret_type(parse_token(os.fsencode(value)) if value else b"")
    except UnicodeEncodeError:
        problem = "the client token cannot be encoded; pass it as bytes"
    except ValueError as error:
        problem = str(error)
    # Error reporters print the variables of each frame.
    del value
    raise InvalidArgumentError(problem)


def parse_token(content: bytes) -> bytes:
    """Return the token that the server derives from the same bytes, or raise `ValueError`."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and 0 in content:
        raise ValueError("the client token is UTF-16; save it as UTF-8")
    try:
        lines = (line.strip(BLANKS) for line in content.decode().split("\n"))
        token = "\n".join(filter(None, lines)).encode()
    except UnicodeDecodeError:
        token = content.rstrip(b"\n")
    if len(token) < TOKEN_MIN_BYTES:
        raise ValueError(f"the client token needs at least {TOKEN_MIN_BYTES} bytes")
    return token
