"""Follows a file as it grows; see `AsyncClient.follow_file` and `base.follow`.

A position is a byte offset and a generation. The generation comes from the id of the file's content, so it
shows whether the file was replaced.
"""

from __future__ import annotations

from functools import partial

from raftstate.errors import DataLossError
from raftstate.models.base.follow import AsyncFollower, FoundUpdate, News, numbers_in, position_of
from raftstate.models.base.log.follow import DELETED, generation_of
from raftstate.models.base.store import Store
from raftstate.models.files.files import Files


def follow(store: Store, name: str, after: str | int | None, owner: str | None = None) -> AsyncFollower:
    """Return an iterator over the updates of a file."""
    files = Files(store, None, owner)
    key = files.key(name)

    async def poll(at: str, revision: int) -> News:
        offset, generation = numbers_in(at, 2)
        row = await store.get(key, revision=revision)
        head = None if row is None else files.heads.of_row(row)
        files.owner_of(head)
        if head is None or head.is_expired(store):
            return DELETED if offset else News()
        if offset > head.size or generation not in (0, generation_of(head.content)):
            return DELETED
        if offset == head.size:
            return News()
        data = await files.chunks.read(head.content, offset, head.size, None, revision)
        if not data:
            raise DataLossError(f"file {name!r} is damaged: the piece at byte {offset:,} is missing")
        end = offset + len(data)
        return News(
            [FoundUpdate(f"{end}-{generation_of(head.content)}", "data", lambda: data)], more=end < head.size
        )

    return AsyncFollower(store, [key], poll, position_of(after, partial(numbers_in, count=2)), owner)
