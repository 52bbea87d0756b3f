"""Stores a state as the difference to an earlier one: zstd with the earlier bytes as prefix.

zstd finds unchanged parts of the earlier state wherever they have moved to. For MessagePack, no patch format
does better: one more message in a 252 KB conversation takes 44 bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from raftstate._util.compression import zstd
from raftstate._util.threads import to_thread
from raftstate.errors import DataLossError

R = TypeVar("R")

STATE_BYTES_MAX = 64 << 20
"""Prefix and content together must fit into 128 MiB, the window that every zstd decoder accepts."""

_WHOLE: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 3,
    # The normal match tables only reach back a few hundred KB; long-distance matching reaches further.
    zstd.CompressionParameter.enable_long_distance_matching: 1,
}
_DIFFERENCE = {
    **_WHOLE,
    # Long-distance matching finds most of it. A higher level takes twice the time and saves only a tenth.
    zstd.CompressionParameter.compression_level: 1,
}
_SMALL_DIFFERENCE: dict[int, int] = {zstd.CompressionParameter.compression_level: 6}
"""Saves a tenth, too, and takes 0.2 ms at most, since there is so little to search."""
_SMALL_BYTES_MAX = 32 << 10
"""Prefix and content together."""

_PREFIX_BYTES_MIN = 8
"""zstd does not accept a shorter prefix, so both directions then work without one."""
THREAD_BYTES_MIN = 64 << 10
"""Below this size, compressing is faster than handing the work to a thread."""


def compress(content: bytes, prefix: bytes = b"") -> bytes:
    """Compress `content`. To decompress it, one needs the same `prefix`."""
    if len(prefix) < _PREFIX_BYTES_MIN:
        return zstd.compress(content, options=_WHOLE)
    options = _SMALL_DIFFERENCE if len(prefix) + len(content) <= _SMALL_BYTES_MAX else _DIFFERENCE
    return zstd.compress(content, options=options, zstd_dict=zstd.ZstdDict(prefix, is_raw=True).as_prefix)


def decompress(data: bytes, size: int, prefix: bytes = b"") -> bytes:
    """Return the content of `data`, which has `size` bytes and was compressed with the same prefix.

    Raises:
        DataLossError: `data` is damaged, or its content has another size.
    """
    try:
        # Check the size first, so that damaged data can't request all memory.
        found = zstd.get_frame_info(data).decompressed_size
        if found != size:
            raise DataLossError(f"compressed data holds {found} bytes, not {size}")
        if len(prefix) < _PREFIX_BYTES_MIN:
            return zstd.decompress(data)
        return zstd.decompress(data, zstd_dict=zstd.ZstdDict(prefix, is_raw=True).as_prefix)
    except zstd.ZstdError as error:
        raise DataLossError(f"compressed data is damaged: {error}") from error


async def in_thread(size_bytes: int, function: Callable[..., R], *args: Any) -> R:
    """Call a function that processes this many bytes. Large amounts are processed on a thread, to keep the
    event loop free.
    """
    return await to_thread(function, *args) if size_bytes >= THREAD_BYTES_MIN else function(*args)
