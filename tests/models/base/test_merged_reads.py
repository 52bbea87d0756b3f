"""The store in which the items of a list share their requests."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import raftstate
from raftstate.models.base.merging import batched
from tests.models.memory_store import MemoryStore
from tests.support.costs import counting


async def test_concurrent_reads_share_requests_and_get_their_own_answers(
    store: raftstate.AsyncClient,
) -> None:
    old = await store.put("a", b"old")
    await store.put_many([("a", b"new"), *((f"long/{number:02}", b"") for number in range(30))])

    def reads(through: Any) -> Any:
        spans = (b"a", b"b"), (b"b", b"c"), (b"long/", b"long0")
        return asyncio.gather(
            through.get(b"a"),
            through.get_many([b"none", b"a"]),
            through.get(b"a", revision=old.revision),
            *(through.range(*span, limit=20, skip_count=True) for span in spans),
        )

    expected = await reads(store)
    with counting(store) as cost:
        assert await reads(batched(store)) == expected
    assert cost.reads == 4, "the gets of each revision, the ranges, and the long one again"


async def test_a_key_that_cannot_be_read_fails_only_its_reader() -> None:
    class Guarded(MemoryStore):
        async def get(self, key: bytes, /, **named: Any) -> Any:
            return (await self.get_many([key]))[0]

        async def get_many(self, keys: Any, /, **named: Any) -> Any:
            if b"secret" in keys:
                raise raftstate.PermissionDeniedError("no right")
            return await super().get_many(keys)

    shared = batched(Guarded())
    found, refused = await asyncio.gather(shared.get(b"a"), shared.get(b"secret"), return_exceptions=True)
    assert (found, type(refused)) == (None, raftstate.PermissionDeniedError)


async def test_a_cancelled_reader_leaves_the_others_their_answers() -> None:
    shared = batched(MemoryStore())
    cancelled, other = (asyncio.create_task(shared.get(key)) for key in (b"a", b"b"))
    await asyncio.sleep(0)
    cancelled.cancel()
    assert await other is None
    with pytest.raises(asyncio.CancelledError):
        await cancelled
