"""Validation of keys, modes, durations and callbacks."""

import inspect
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from numbers import Real
from typing import NamedTuple

from ._errors import InvalidArgumentError
from ._limits import DISMISSAL_MAX_S, KEY_MAX_BYTES, KEYS_MAX, PERMITS_MAX, REASON_MAX_BYTES

# Values of `max_holders`.
SHARED, EXCLUSIVE = 0, 1


@dataclass(frozen=True)
class Shared:
    """A key to hold together with any number of other shared holders."""

    key: str


@dataclass(frozen=True)
class Permits:
    """A key that at most `count` clients hold at once, 1 to 65,535. Permits cannot be fenced."""

    key: str
    count: int


Duration = float | timedelta
KeysLike = str | Shared | Permits | Iterable[str | Shared | Permits]
_NOT_A_SET = (str, Shared, Permits, bytes, Mapping)
_NUMBER = (int, float, Real)


class Dismissal(NamedTuple):
    keys: frozenset[str]
    # Empty to reopen the keys.
    reason: str = ""
    duration_ms: int = 0


class Keys:
    """A validated key or key set in ascending order, with each key's `max_holders`."""

    __slots__ = ("encoded", "first", "is_exclusive", "is_set", "modes", "names")

    def __init__(self, keys: KeysLike) -> None:
        # Iterating over a mapping would ignore its values, which look like modes.
        if isinstance(keys, _NOT_A_SET) or not isinstance(keys, Iterable):
            self.first, mode = _parse_key(keys)
            self.modes = {self.first.decode(): mode}
            self.is_exclusive = mode == EXCLUSIVE
        else:
            pairs = sorted(map(_parse_key, keys))
            self.modes = {key.decode(): mode for key, mode in pairs}
            if not 1 <= len(pairs) <= KEYS_MAX or len(self.modes) < len(pairs):
                raise InvalidArgumentError(
                    f"a key set must have 1 to {KEYS_MAX} keys, all distinct"
                )
            self.first = pairs[0][0]
            self.is_exclusive = set(self.modes.values()) == {EXCLUSIVE}
        self.names = tuple(self.modes)
        self.is_set = len(self.names) > 1
        self.encoded = _encode_list(self.names) if self.is_set else self.first

    def listed(self) -> bytes:
        """The encoding of a key set, which some requests use for a single key too."""
        return self.encoded if self.is_set else _encode_list(self.names)

    def dismissal(
        self, reason: str, keys: str | Iterable[str] | None, duration: Duration
    ) -> Dismissal:
        if not is_reason(reason):
            raise InvalidArgumentError(
                f"the reason must be 1 to {REASON_MAX_BYTES} bytes without control characters"
            )
        duration_ms = math.ceil(seconds("duration", duration, 0, DISMISSAL_MAX_S) * 1000)
        return Dismissal(self._select(keys), reason, duration_ms)

    def reopening(self, keys: str | Iterable[str] | None) -> Dismissal:
        return Dismissal(self._select(keys))

    def _select(self, keys: str | Iterable[str] | None) -> frozenset[str]:
        default = [key for key, mode in self.modes.items() if mode == EXCLUSIVE or not self.is_set]
        names = default if keys is None else Keys(keys).names
        if not names:
            raise InvalidArgumentError(
                "the set has no exclusive key; name the keys to dismiss or reopen"
            )
        for key in names:
            if key not in self.modes:
                raise InvalidArgumentError(
                    f"cannot dismiss or reopen {key!r}: it is not one of the lock's keys"
                )
        return frozenset(names)


def is_reason(text: str) -> bool:
    return 1 <= len(_utf8(text)) <= REASON_MAX_BYTES and not re.search("[\0-\x1f\x7f-\x9f]", text)


def seconds(name: str, value: object, least: float, most: float) -> float:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, _NUMBER):
        raise InvalidArgumentError(f"{name} must be a number of seconds or a timedelta")
    if not (value <= most and not value < least):
        raise InvalidArgumentError(f"{name} of {value} s: must be {least} to {most} s")
    return float(value)


def check_integer(name: str, value: int, most: int) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most:
        raise InvalidArgumentError(f"{name} must be an int from 1 to {most}")
    return value


def check_callback(name: str, value: object) -> None:
    if value is not None and (not callable(value) or inspect.iscoroutinefunction(value)):
        raise InvalidArgumentError(f"{name} must be a function, and not an `async def`")


def _parse_key(key: object) -> tuple[bytes, int]:
    mode = EXCLUSIVE
    if isinstance(key, Shared):
        key, mode = key.key, SHARED
    elif isinstance(key, Permits):
        mode = check_integer("the number of permits", key.count, PERMITS_MAX)
        key = key.key
    data = _utf8(key)
    if not 1 <= len(data) <= KEY_MAX_BYTES or data.translate(None, b" \r\n") != data:
        raise InvalidArgumentError(
            f"key {key!r:.140}: must be a str of 1 to {KEY_MAX_BYTES} UTF-8 bytes"
            " without space, LF or CR"
        )
    return data, mode


def _encode_list(names: tuple[str, ...]) -> bytes:
    encoded = bytearray([len(names)])
    for key in map(str.encode, names):
        encoded.append(len(key))
        encoded += key
    return bytes(encoded)


def _utf8(text: object) -> bytes:
    try:
        return text.encode() if isinstance(text, str) else b""
    except UnicodeEncodeError:
        return b""
