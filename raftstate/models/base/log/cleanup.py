"""Deletes entries that no log reads any more; see `log`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftstate.models.base.change import Change, commit
from raftstate.models.base.log.rows import LogHead, Span
from raftstate.models.base.scan import read_keys
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import unpack
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete

_DELETED_AT_ONCE = 50
"""How many entries one transaction deletes."""
_DELETED_TOGETHER = 1_000
"""How many entries one round of concurrent transactions deletes."""


async def delete_entries(store: Store, head: LogHead, span: Span, timeout: Timeout) -> None:
    """Delete entries together with their ids. Others may do the same at the same time, and an id may be
    used again once its entry is gone.
    """
    start, end = head.interval(span)

    async def delete(part: Sequence[Row]) -> None:
        async def prepare() -> Change:
            rows = await read_keys(store, part[0].key, part[-1].key + b"\x00", _DELETED_AT_ONCE, timeout)
            keys = [row.key for row in rows.kvs]
            ids = [head.key("id", span.branch, unpack(key)[-1]) for key in keys]
            still_exist = tuple(where(key).exists() for key in keys)
            return Change(still_exist, tuple(map(Delete, keys + ids)))

        await commit(store, prepare, timeout=timeout)

    while True:
        found = await read_keys(store, start, end, _DELETED_TOGETHER, timeout)
        if not found.kvs:
            return
        parts = range(0, len(found.kvs), _DELETED_AT_ONCE)
        await asyncio.gather(*(delete(found.kvs[each : each + _DELETED_AT_ONCE]) for each in parts))
