"""Changes that are ready together share a transaction, and end as they would alone."""

from __future__ import annotations

import asyncio

import pytest

from raftstate import Delete, IndefiniteError, InvalidArgumentError, Put, where
from raftstate.models.base import merging
from raftstate.models.base.change import Change
from raftstate.models.base.merging import Merger
from raftstate.models.base.middleware import send
from tests.models.memory_store import MemoryStore


class Rig:
    """A merger on a store in memory. `sent`: the keys that each transaction writes."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.sent: list[bytes] = []
        self.errors: dict[bytes, Exception] = {}
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.merger = Merger(self._commit)

    async def _commit(self, change: Change) -> int:
        self.sent.append(b"".join(each.key for each in change.operations))
        await self.may_answer.wait()
        for each in change.operations:
            if each.key in self.errors:
                raise self.errors[each.key]
        done = await send(self.store, change, None)
        return done.revision if done.succeeded else 0

    async def commit(self, *changes: Change) -> list[int | BaseException]:
        return await asyncio.gather(*map(self.merger.commit, changes), return_exceptions=True)

    async def begin(self, change: Change, *, may_wait: bool = False) -> asyncio.Task[int]:
        task = asyncio.create_task(self.merger.commit(change, may_wait=may_wait))
        for _ in range(10):
            await asyncio.sleep(0)
        return task


def create(key: bytes, *, unless: bytes = b"", value: bytes = b"") -> Change:
    return Change((where(unless or key).missing(),), (Put(key, value),))


async def test_changes_of_one_moment_share_a_transaction() -> None:
    rig = Rig()
    assert await rig.commit(create(b"a", unless=b"x"), create(b"b", unless=b"x")) == [2, 2]
    assert rig.sent == [b"ab"]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (create(b"a"), create(b"b", unless=b"a")),
        (create(b"a", unless=b"b"), create(b"b")),
        (create(b"a", unless=b"x"), create(b"a", unless=b"y")),
        (create(b"b"), Change((), (Delete(b"a", range_end=b"c"),))),
        (create(b"b"), Change((where(b"a", range_end=b"c").missing(),), (Put(b"x", b""),))),
        (Change((where(b"a", range_end=b"c").missing(),), (Put(b"x", b""),)), create(b"b")),
    ],
)
async def test_changes_that_meet_in_a_key_share_no_transaction(first: Change, second: Change) -> None:
    rig = Rig()
    await rig.commit(first, second)
    assert sorted(rig.sent) == sorted(each.operations[0].key for each in (first, second))


async def test_changes_that_compare_the_same_range_share_a_transaction() -> None:
    rig, empty = Rig(), Change((where(b"x", range_end=b"z").missing(),))
    assert await rig.commit(create(b"a") + empty, create(b"z"), create(b"b") + empty) == [2, 2, 2]
    assert rig.sent == [b"azb"]


async def test_no_change_fails_because_of_another() -> None:
    rig = Rig()
    await rig.store.put(b"b", b"")
    assert await rig.commit(create(b"a"), create(b"b"), create(b"c")) == [3, 0, 4]
    error = rig.errors[b"e"] = InvalidArgumentError("too large")
    assert await rig.commit(create(b"d"), create(b"e")) == [5, error]


async def test_all_learn_of_an_unknown_outcome_and_nothing_is_sent_again() -> None:
    rig = Rig()
    error = rig.errors[b"a"] = IndefiniteError("no answer")
    assert await rig.commit(create(b"a"), create(b"b")) == [error, error]
    assert rig.sent == [b"ab"]


async def test_a_shared_transaction_fits_an_etcd() -> None:
    rig = Rig()
    await rig.commit(*(create(b"%c" % number) for number in range(250)))
    await rig.commit(*(create(b"%c" % number, value=bytes(100_000)) for number in range(250, 253)))
    assert [*map(len, rig.sent)] == [120, 120, 10, 2, 1]


async def test_a_change_that_may_wait_leaves_with_the_next_one_or_a_flush_or_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig()
    assert await rig.merger.commit(create(b"a"), may_wait=True) == 2
    monkeypatch.setattr(merging, "WAIT_S", 3_600)
    waiting = await rig.begin(create(b"b"), may_wait=True)
    assert (await rig.merger.commit(create(b"c")), await waiting) == (3, 3)
    waiting = await rig.begin(create(b"d"), may_wait=True)
    rig.merger.flush()
    assert await waiting == 4


async def test_a_cancel_takes_back_only_its_own_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "WAIT_S", 3_600)
    rig = Rig()
    rig.may_answer.clear()
    unsent = await rig.begin(create(b"a"), may_wait=True)
    unsent.cancel()
    kept, sent = await rig.begin(create(b"b"), may_wait=True), await rig.begin(create(b"c"))
    sent.cancel()
    alone = await rig.begin(create(b"d"))
    alone.cancel()
    await asyncio.wait([unsent, sent, alone])
    rig.may_answer.set()
    await rig.merger.settle()
    assert [row.key for row in (await rig.store.range(b"a", b"z", limit=9, skip_count=True)).kvs] == [
        b"b",
        b"c",
    ]
    assert await kept == 2
