"""Records how far erasures have reached a node's files, in a small file inside the state's generation.

It says that everything erased up to a log entry is gone from this generation, the log and the rest of the
data directory. The file is part of the generation. So a generation that was received from another node, or
copied page by page, has none, and its node starts over with removing the erased data.
"""

from __future__ import annotations

import struct
from pathlib import Path

import xxhash

from raftstate.server.storage.files import durable_write, read_if_there

_NAME = "erased"
_BODY = struct.Struct("<4sQ")
_CHECKSUM = struct.Struct("<Q")
_MAGIC = b"RSER"


def read_erased(generation: Path) -> int:
    """Return the index in a generation's file; 0 if it is missing or damaged.

    Raises `StorageError` when it can't be read.
    """
    content = read_if_there(generation / _NAME) or b""
    body = content[: _BODY.size]
    if content != body + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(body)) or len(body) != _BODY.size:
        return 0
    magic, index = _BODY.unpack(body)
    return int(index) if magic == _MAGIC else 0


def write_erased(generation: Path, index: int) -> None:
    """Write the index into a generation's file, durably. Raises `StorageError`."""
    body = _BODY.pack(_MAGIC, index)
    durable_write(generation / _NAME, body + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(body)))
