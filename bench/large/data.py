"""The keys and values of a large store, and the sizes that follow from theirs."""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterable

PREFIX = b"k/"
PROBE_KEY = b"probe"
KEYS_DEFAULT = 300_000
VALUE_BYTES_DEFAULT = 256
LOAD_PER_S = 2_000
LOAD_BYTES_PER_S_MAX = 4 << 20
"""Large values are written at a lower rate, or the load alone would saturate the disk."""
_NAME_BYTES = 8
_CHECKSUM_BYTES = 4

Pairs = list[tuple[bytes, bytes]]


class Data:
    """Random keys with incompressible values. Every system gets the same keys.

    A value ends with a checksum of itself and its key, so it can be checked without a copy.
    """

    def __init__(self, keys: int, value_bytes: int) -> None:
        self.keys = keys
        self.value_bytes = value_bytes
        self.total_bytes = keys * value_bytes
        self.load_per_s = load_per_s(value_bytes)
        self._names = random.Random(1).randbytes(_NAME_BYTES * keys)
        self._draw = random.Random(2)

    def key(self, number: int) -> bytes:
        """Return the key with this number, from 0."""
        return PREFIX + self._names[_NAME_BYTES * number : _NAME_BYTES * (number + 1)].hex().encode()

    def pairs(self, numbers: Iterable[int]) -> Pairs:
        """Return these keys, each with a new value."""
        pairs = []
        for number in numbers:
            key, body = self.key(number), self._draw.randbytes(self.value_bytes - _CHECKSUM_BYTES)
            pairs.append((key, body + _checksum(key, body)))
        return pairs

    def is_intact(self, key: bytes, value: bytes) -> bool:
        """Return whether `pairs` made this value for this key."""
        body, checksum = value[:-_CHECKSUM_BYTES], value[-_CHECKSUM_BYTES:]
        return len(value) == self.value_bytes and checksum == _checksum(key, body)

    def sample(self, count: int) -> list[int]:
        """Return the numbers of `count` random keys, or of all keys if there are fewer."""
        return self._draw.sample(range(self.keys), min(count, self.keys))

    def fitting(self, count_max: int, bytes_max: int) -> int:
        """Return how many values fit into both limits, but at least one."""
        return max(1, min(count_max, bytes_max // self.value_bytes))


def load_per_s(value_bytes: int) -> int:
    """Return the writes per second of the load."""
    return min(LOAD_PER_S, LOAD_BYTES_PER_S_MAX // value_bytes)


def prefixes(digits: int) -> list[bytes]:
    """Return 16 ** digits prefixes that divide the keys evenly."""
    return [PREFIX + b"%0*x" % (digits, number) for number in range(16**digits)]


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after those with this prefix."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


def _checksum(key: bytes, body: bytes) -> bytes:
    return zlib.crc32(body, zlib.crc32(key)).to_bytes(_CHECKSUM_BYTES, "big")
