"""Faults for workers: leases that end, calls that fail, and a store that goes back to a backup."""

from __future__ import annotations

import raftstate
from raftstate.models.base.tuples import prefix_range

AWAY = raftstate.NoLeaderError("the store is away")


async def end_leases(store: raftstate.AsyncClient) -> None:
    for lease in await store.leases():
        await store.lease(id=lease.id).revoke()


def fail_with(monkeypatch, owner, name, errors):
    """Let a method raise these errors, one in each call, and then work again."""
    method = getattr(owner, name)

    async def failing(*arguments):
        if errors:
            raise errors.pop(0)
        return await method(*arguments)

    monkeypatch.setattr(owner, name, failing)


async def back_up(store):
    return (await store.range(*prefix_range(("queue",)), limit=1_000)).kvs


async def restore(store, backup, queue=()):
    for row in (await store.range(*prefix_range(("queue", *queue)), limit=1_000)).kvs:
        await store.delete(row.key)
    for row in backup:
        await store.put(row.key, row.value)
