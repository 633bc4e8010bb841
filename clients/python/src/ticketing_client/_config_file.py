"""The `client.toml` file."""

import re
from pathlib import Path
from typing import Any

from ._files import parse_file
from ._limits import TOKEN_MIN_BYTES
from ._toml import parse_toml

_KEY_TYPES = {"connect": list, "identity": str, "token_file": str, "tls_ca": str, "resume": bool}
_PATH_KEYS = {"token_file", "tls_ca"}


def read_settings(path: Path) -> dict[str, Any]:
    """Return the file's settings as arguments of `Config`."""
    settings = parse_file("config file", path, _parse_settings)
    for key in settings.keys() & _PATH_KEYS:
        settings[key] = path.absolute().parent / settings[key]
    return settings


def _parse_settings(content: bytes) -> dict[str, Any]:
    settings = parse_toml(content)
    for key, value in settings.items():
        if key not in _KEY_TYPES:
            # A base64 token with padding looks like a key.
            shown = f" {key!r}" if len(key.encode()) < TOKEN_MIN_BYTES else ""
            raise ValueError(f"unknown key{shown}; expected one of {', '.join(_KEY_TYPES)}")
        if not isinstance(value, _KEY_TYPES[key]):
            raise ValueError(f"{key} must be a {_KEY_TYPES[key].__name__}")
        if value == "":
            raise ValueError(f"{key} is empty; set it or remove it")
        if key in _PATH_KEYS and re.search(r"[\x00-\x1f\x7f-\x9f]", settings[key]):
            raise ValueError(
                f"{key} has a control character; put a path with backslashes in 'single quotes'"
            )
    if "connect" not in settings:
        raise ValueError("connect is missing; list the server addresses")
    return settings
