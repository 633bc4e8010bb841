"""The frames of `docs/reference/client-protocol.md`."""

import enum
from collections.abc import Iterable
from struct import Struct, pack
from typing import Any

from ._errors import InvalidArgumentError, ProtocolError
from ._limits import KEY_MAX_BYTES, KEYS_MAX

EXTENSION_VERSION = 1
SLOT_UNKNOWN = 255
NO_SEQUENCE = bytes(16)
PING = b"p\0\0"
ERROR_CODES = range(1, 8)
# The error codes for "not serving" and "no known leader".
REDIRECT_CODES = (3, 4)

_HEADER = Struct(">cH")


class Reply(enum.Enum):
    """The opcode and body layout of each reply."""

    HELLO = b"h", "BQB"
    LEADER = b"l", "QB"
    LEADER_V3 = b"L", "B"
    PONG = b"p", ""
    QUEUED = b"q", "Q16sI"
    ACQUIRED = b"a", "QQI"
    STALE = b"x", "Q"
    CANCELLED = b"c", "Q"
    RELEASED = b"R", "Q"
    SET_RELEASED = b"G", "Q"
    NOT_FOUND = b"N", "Q"
    TIMED_OUT = b"T", "Q"
    BUSY = b"B", "Q"
    MOVED = b"M", "QB"
    INDETERMINATE = b"I", "Q"
    ERROR = b"E", "QB"


_REPLIES = {reply.value[0]: (reply, Struct(">" + reply.value[1])) for reply in Reply}


class Keys:
    """A validated key or key set."""

    __slots__ = ("encoded", "first", "is_set", "names")

    def __init__(self, keys: str | Iterable[str]) -> None:
        names = [keys] if isinstance(keys, str | bytes) or not isinstance(keys, Iterable) else keys
        parts = sorted(map(_encode_key, names))
        if not 1 <= len(parts) <= KEYS_MAX or len(set(parts)) < len(parts):
            raise InvalidArgumentError(f"a key set must have 1 to {KEYS_MAX} keys, all distinct")
        self.names = tuple(map(bytes.decode, parts))
        self.is_set = len(parts) > 1
        self.first = self.encoded = parts[0]
        if self.is_set:
            self.encoded = bytes([len(parts)]) + b"".join(bytes([len(key)]) + key for key in parts)


def hello(client_id: bytes, name: str) -> bytes:
    return frame(b"h", bytes([EXTENSION_VERSION]) + client_id + name.encode())


def frame(opcode: bytes, body: bytes) -> bytes:
    return _HEADER.pack(opcode, len(body)) + body


def request(opcode: bytes, layout: str, *fields: int | bytes, keys: bytes) -> bytes:
    return frame(opcode, pack(layout, *fields) + keys)


def take_reply(buffer: bytearray) -> tuple[Reply, tuple[Any, ...]] | None:
    """Remove the first frame from `buffer` if it is complete, and return its type and fields."""
    if len(buffer) < _HEADER.size:
        return None
    opcode, length = _HEADER.unpack_from(buffer)
    if opcode not in _REPLIES:
        raise ProtocolError(f"unknown opcode 0x{opcode.hex()}")
    reply, body = _REPLIES[opcode]
    if length != body.size:
        raise ProtocolError(f"a {reply.name} reply of {length} bytes")
    if len(buffer) < _HEADER.size + length:
        return None
    fields = body.unpack_from(buffer, _HEADER.size)
    del buffer[: _HEADER.size + length]
    return reply, fields


def _encode_key(key: object) -> bytes:
    try:
        data = key.encode() if isinstance(key, str) else b""
    except UnicodeEncodeError:
        data = b""
    if not 1 <= len(data) <= KEY_MAX_BYTES or data.translate(None, b" \r\n") != data:
        raise InvalidArgumentError(
            f"key {key!r:.140}: must be a str of 1 to {KEY_MAX_BYTES} UTF-8 bytes"
            " without space, LF or CR"
        )
    return data
