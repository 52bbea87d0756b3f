"""The keys of a session of the OpenAI Agents SDK; `openai_agents.session` has the layout."""

from __future__ import annotations

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.middleware import send
from raftstate.models.base.ownership import Prefix
from raftstate.models.base.scan import DELETED_KEYS_MAX, read_keys
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Delete

KIND = "openai session"
NAME_BYTES_MAX = 200
"""A longer id is hashed. So it fits a key, even if it consists of zero bytes, which take two bytes each."""


async def read_newest(store: Store, prefix: Prefix, *, keys_only: bool = False) -> Row | None:
    """Return the newest row of a session; None: it has none."""
    page = await store.range(*prefix_range(prefix), limit=1, keys_only=keys_only, skip_count=True)
    return next(iter(page.kvs), None)


def next_key(prefix: Prefix, newest: Row | None) -> bytes:
    """Return the key of the next row."""
    position = 0 if newest is None else unpack(newest.key)[-1]
    assert isinstance(position, int)
    return pack((*prefix, position - 1))


def still_newest(prefix: Prefix, newest: Row | None) -> tuple[Compare, ...]:
    """Return compares that hold until the session changes."""
    none_added = where(next_key(prefix, newest)).missing()
    return (none_added,) if newest is None else (none_added, unmoved(newest.key, newest))


async def clear(store: Store, prefix: Prefix) -> None:
    """Delete a session in batches. Each compares a row that was read, so `store` can check its owner."""
    _, end = prefix_range(prefix)
    while newest := await read_newest(store, prefix):
        batch = await read_keys(store, newest.key, end, DELETED_KEYS_MAX)
        delete = Delete(newest.key, range_end=batch.kvs[-1].key + b"\x00" if batch.more else end)
        done = await send(store, Change(still_newest(prefix, newest), (delete,)), None)
        if done.succeeded and not batch.more:
            return
