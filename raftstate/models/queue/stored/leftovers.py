"""Deletes what is left of queues without workers, whose names may never return."""

from __future__ import annotations

from raftstate.errors import RaftstateError
from raftstate.models.base.change import Change
from raftstate.models.base.scan import has_keys
from raftstate.models.base.store import Timeout
from raftstate.models.base.ttl import clear_few
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.protocol.operations import Delete


async def clear_few_queues(own: JobRows) -> None:
    """Check a few queues, and delete the expired jobs of those without workers. Errors are only logged."""

    async def clear(name: str) -> bool:
        rows = JobRows(own.store, name)
        if name == own.name or await has_keys(rows.store, *rows.live_workers):
            return False
        await delete_look(rows, None)
        return bool(await rows.clear())

    try:
        await clear_few(own.store, ("queue", own.name), clear, None)
    except RaftstateError as error:
        log.warning("the expired jobs of queues without workers stay until later: %s", error)


async def delete_look(rows: JobRows, timeout: Timeout) -> None:
    """Delete the row that has told the workers of a cancel. It would keep an empty queue listed."""
    if await rows.store.get(rows.look_key, timeout=timeout) is not None:
        await rows.commit(Change((), (Delete(rows.look_key),)), timeout)
