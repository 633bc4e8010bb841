"""Reading the files that a config names."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import TypeVar

from ._errors import InvalidArgumentError
from ._limits import FILE_MAX_BYTES, TOKEN_MIN_BYTES

_T = TypeVar("_T")


def parse_file(setting: str, path: str | os.PathLike[str], parse: Callable[[bytes], _T]) -> _T:
    """Read a file, which may be a pipe. `parse` rejects it by raising `ValueError`."""
    try:
        return parse(_read(path))
    except OSError as error:
        path, problem = redact(path), str(error.strerror)
    except ValueError as error:
        problem = str(error)
    # Not chained, because error reporters print the parser's variables, which may hold a secret.
    raise InvalidArgumentError(f"{setting} {path}: {problem}")


def redact(value: str | os.PathLike[str]) -> str:
    """Hide a value that may be a misplaced token or key: a long one with no extension or port."""
    text = os.fspath(value)
    is_plain = len(text) < TOKEN_MIN_BYTES or re.search(r"[.:][a-z0-9]{1,9}/?\Z", text)
    return text if is_plain else "<redacted>"


def _read(path: str | os.PathLike[str]) -> bytes:
    content = bytearray()
    with open(path, "rb", buffering=0) as file:
        while chunk := file.read(FILE_MAX_BYTES + 1 - len(content)):
            content += chunk
    if len(content) > FILE_MAX_BYTES:
        raise ValueError(f"the file is larger than the limit of {FILE_MAX_BYTES >> 20} MiB")
    return bytes(content)
