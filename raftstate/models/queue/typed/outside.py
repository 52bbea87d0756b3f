"""Reads data and messages that came from outside, as by the command or as JSON, so that they stay valid.

They have no notes, so their class validates them. A run stores the first result, for a replay in which a
validator decides otherwise, perhaps because it looks at the clock.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from xxhash import xxh3_64_digest

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.plain import is_saved_alike
from raftstate.models.codec.shapes import Shape
from raftstate.models.queue.run.claim import JobClaim
from raftstate.protocol.operations import Put


async def read_outside(
    run: JobClaim, key: bytes, shape: Shape, raw: bytes, what: str
) -> tuple[Any, list[Put]]:
    """Return a value as the job first got it, and the rows that the caller must store for that."""
    row, checksum = await run.stored(key), xxh3_64_digest(raw)
    given, first = codec.decode_row(row.value, tuple[bytes, bytes], what) if row else (b"", b"")
    if given == checksum:
        with suppress(InvalidArgumentError):
            value = shape.decode(raw, what)  # this also has what is not stored, such as excluded fields
            if is_saved_alike(value, codec.decode(first)):
                return value, []
        return shape.decode(first, what), []
    value = shape.decode(raw, what)
    try:
        return value, [Put(key, codec.encode_row((checksum, shape.encode(value, "data"))))]
    except InvalidArgumentError:  # its class reads more than it can write, so each run validates it
        return value, []
