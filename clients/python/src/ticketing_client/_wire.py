"""The frames of `docs/reference/client-protocol.md`."""

import enum
from collections.abc import Iterator
from struct import Struct
from typing import Any, NamedTuple

from ._arguments import is_reason
from ._errors import InvalidArgumentError, PermissionDeniedError, ProtocolError
from ._limits import ADDRESS_MAX_BYTES, REASON_MAX_BYTES, SLOTS_MAX

EXTENSION_VERSION = 2
SLOT_UNKNOWN = 255
NO_SEQUENCE = bytes(16)
WAIT_UNKNOWN = 2**32 - 1
PING = b"p\0\0"
ERROR_CODES = range(1, 9)
NOT_SERVING, NO_LEADER, _OTHER_KEYS, _PERMISSION_DENIED = 3, 4, 6, 8

_HEADER = Struct(">cH")

# The fixed fields of the requests.
ACQUIRE = Struct(">QQI16sIB")
RELEASE = CANCEL = Struct(">QQ")
DISMISS = Struct(">QQHHB")


class Reply(enum.Enum):
    """The opcode and body layout of each reply."""

    HELLO = b"h", "BQB"
    LEADER = b"l", "QB"
    LEADER_V3 = b"L", "B"
    PONG = b"p", ""
    QUEUED = b"q", "Q16sII"
    ACQUIRED = b"a", "QQI"
    STALE = b"x", "Q"
    CANCELLED = b"c", "Q"
    RELEASED = b"R", "Q"
    SET_RELEASED = b"G", "Q"
    NOT_FOUND = b"N", "Q"
    TIMED_OUT = b"T", "Q"
    HELD = b"b", "Q"
    BUSY = b"B", "Q"
    MOVED = b"M", "QB"
    INDETERMINATE = b"I", "Q"
    ERROR = b"E", "QB"
    DISMISSED = b"d", "QB"
    TOPOLOGY = b"t", "16sQ"


_REPLIES = {reply.value[0]: (reply, Struct(">" + reply.value[1])) for reply in Reply}
# The longest variable part after the fixed fields.
_TAIL_MAX = {
    Reply.DISMISSED: REASON_MAX_BYTES,
    Reply.TOPOLOGY: (1 + SLOTS_MAX) * (2 + ADDRESS_MAX_BYTES),
}
# The replies without a variable part, by their whole header.
_FIXED_REPLIES = {
    _HEADER.pack(opcode, body.size): (reply, body)
    for opcode, (reply, body) in _REPLIES.items()
    if reply not in _TAIL_MAX
}


class Topology(NamedTuple):
    cluster_id: bytes = bytes(16)
    config_index: int = 0
    own_address: str = ""
    # By slot. An unknown address is empty.
    addresses: tuple[str, ...] = ()


def rejection(code: int) -> InvalidArgumentError:
    if code == _PERMISSION_DENIED:
        return PermissionDeniedError()
    if code == _OTHER_KEYS:
        return InvalidArgumentError("the token was granted for a different set of keys")
    return InvalidArgumentError(f"the server rejected the request: error {code}")


def hello(client_id: bytes, name: str) -> bytes:
    return frame(b"h", bytes([EXTENSION_VERSION]) + client_id + name.encode())


def frame(opcode: bytes, body: bytes) -> bytes:
    return _HEADER.pack(opcode, len(body)) + body


class Decoder:
    """Splits the bytes of one connection into replies."""

    def __init__(self) -> None:
        self._incomplete = b""

    def feed(self, data: bytes) -> Iterator[tuple[Reply, tuple[Any, ...]]]:
        """Yield the type and the fields of each frame that `data` completes."""
        data = self._incomplete + data
        start, size, header_size = 0, len(data), _HEADER.size
        while (body_start := start + header_size) <= size:
            header = data[start:body_start]
            if fixed := _FIXED_REPLIES.get(header):
                reply, body = fixed
                if (end := body_start + body.size) > size:
                    break
                yield reply, body.unpack_from(data, body_start)
            else:
                reply, body, length = _parse_header(header)
                if (end := body_start + length) > size:
                    break
                tail = _parse_tail(reply, data[body_start + body.size : end])
                yield reply, body.unpack_from(data, body_start) + tail
            start = end
        self._incomplete = data[start:]


def _parse_header(header: bytes) -> tuple[Reply, Struct, int]:
    opcode, length = _HEADER.unpack(header)
    if opcode not in _REPLIES:
        raise ProtocolError(f"unknown opcode 0x{opcode.hex()}")
    reply, body = _REPLIES[opcode]
    if not 0 <= length - body.size <= _TAIL_MAX.get(reply, 0):
        raise ProtocolError(f"a {reply.name} reply of {length} bytes")
    return reply, body, length


def _parse_tail(reply: Reply, tail: bytes) -> tuple[Any, ...]:
    return (_parse_reason(tail),) if reply is Reply.DISMISSED else _parse_addresses(tail)


def _parse_reason(data: bytes) -> str:
    if not is_reason(reason := data.decode(errors="surrogateescape")):
        raise ProtocolError("an invalid reason for a dismissal")
    return reason


def _parse_addresses(data: bytes) -> tuple[str, tuple[str, ...]]:
    addresses = []
    while data:
        end = 2 + int.from_bytes(data[:2], "big")
        is_graphic = all(0x20 < byte < 0x7F for byte in data[2:end])
        if end > min(len(data), 2 + ADDRESS_MAX_BYTES) or not is_graphic:
            raise ProtocolError("an invalid address in a topology")
        addresses.append(data[2:end].decode())
        data = data[end:]
    if not 1 <= len(addresses) <= 1 + SLOTS_MAX:
        raise ProtocolError(f"a topology with {len(addresses)} addresses")
    return addresses[0], tuple(addresses[1:])
