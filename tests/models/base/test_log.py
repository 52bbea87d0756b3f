"""Tests logs and their forks, also against a model with plain lists.

Each entry is stored once, exists as long as any log contains it, and leaves no rows behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftstate
from raftstate.client.txn import TxnCommand
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError, OutOfRangeError
from raftstate.models.base.change import Change, commit
from raftstate.models.base.log.log import APPEND_MAX, Log
from raftstate.models.base.tuples import pack
from raftstate.protocol.types import RangeResult, TxnResult
from tests.models.memory_store import MemoryStore, StoppedError
from tests.support.seeds import seeds


def log(store: MemoryStore, name: str = "a") -> Log:
    return Log(store, ("test", name), label=name.encode(), what=f"log {name!r}")


async def texts(log: Log) -> list[str]:
    return [entry.data.decode() for entry in await log.page(limit=1_000)]


async def fill(log: Log, *ids: str) -> None:
    for id in ids:
        await log.append([(id, id.encode())])


async def fork(store: MemoryStore, parent: str, name: str, position: int) -> Log:
    child = log(store, name)
    await commit(store, lambda: log(store, parent).prepare_fork(child, position))
    return child


async def test_entries_are_stored_once_each_and_keep_their_order() -> None:
    store = MemoryStore()
    one, other = log(store), log(store)
    new = await one.append([("x", b"1"), (None, b"2")])
    new += await other.append([("x", b"other"), ("y", b"3"), ("y", b"4")])
    new += await one.append([("y", b"5"), ("z", b"6")])
    assert [entry.is_new for entry in new] == [True, True, False, True, True, False, True]
    first, second, again, third, third_again, third_later, last = (
        entry._replace(is_new=False) for entry in new
    )
    assert (first.id, first.position, first.data, second.position) == ("x", 1, b"1", 2)
    assert (again, third_again, third_later) == (first, third, third)
    assert await one.append([("z", b"8")]) == (last,)
    assert await one.page(limit=10) == await other.page(limit=10) == [first, second, third, last]
    assert await one.find("y") == third
    assert await one.find("none") is None


async def test_concurrent_writers_get_different_positions() -> None:
    store = MemoryStore()
    writers = [log(store) for _ in range(4)]
    made = await asyncio.gather(
        *(writer.append([(f"{number}", b"")]) for number in range(10) for writer in writers)
    )
    assert sorted({entry.position for [entry] in made}) == list(range(1, 11))
    assert sorted(entry.id for entry in await writers[0].page(limit=99)) == sorted(map(str, range(10)))


async def test_the_first_append_succeeds_though_others_keep_creating_and_deleting_the_log() -> None:
    class Busy(MemoryStore):
        interruptions = 5

        async def _commit(self, command: TxnCommand, timeout: float | None) -> TxnResult:
            if not command.compares or not self.interruptions:
                return await super()._commit(command, timeout)
            self.interruptions -= 1
            head = pack(("test", "a", "head"))
            await self.put(head, b"another log")
            try:
                return await super()._commit(command, timeout)
            finally:
                del self.rows[head]

    store = Busy()
    await fill(log(store), "x")
    assert (await texts(log(store)), store.interruptions) == (["x"], 0)


async def test_pages_can_be_read_forwards_and_backwards() -> None:
    store = MemoryStore(page_max=3)
    ids = [f"{number:02}" for number in range(1, 41)]
    await fill(log(store), *ids)
    child = await fork(store, "a", "b", 20)
    await fill(child, *ids[20:])
    for each in (log(store), child):
        assert [entry.id for entry in await each.page(after=18, limit=5)] == ids[18:23]
        assert [entry.id for entry in await each.page(before=23, limit=5)] == ids[17:22]
        assert [entry.id for entry in await each.page(after=20, before=23, limit=5)] == ids[20:22]
        assert await each.page(after=40, limit=5) == await each.page(before=1, limit=5) == []
        assert [entry.id async for entry in each.backwards()] == ids[::-1]


async def test_reading_backwards_uses_small_pages_for_large_entries() -> None:
    store = MemoryStore()
    for _ in range(20):
        await log(store).append([(None, bytes(200 << 10))])
    sizes = []
    range_of = store.range

    async def noted(*args: bytes, **kwargs: int) -> object:
        rows = await range_of(*args, **kwargs)  # type: ignore[arg-type]
        sizes.append(len(rows.kvs))
        return rows

    store.range = noted  # type: ignore[assignment,method-assign]
    assert len([entry async for entry in log(store).backwards()]) == 20
    assert sizes == [8, *[1] * 12]


async def test_a_fork_shares_the_earlier_entries_and_then_differs() -> None:
    store = MemoryStore()
    await fill(log(store), "1", "2", "3")
    stored = len(store.rows)
    child = await fork(store, "a", "b", 2)
    assert len(store.rows) == stored + 2  # the fork's own two rows: no entry is copied
    assert await texts(child) == ["1", "2"]
    [known], [new] = await child.append([("1", b"again")]), await child.append([("3", b"three")])
    assert (known.position, new.position) == (1, 3)
    assert (await texts(child), await texts(log(store))) == (["1", "2", "three"], ["1", "2", "3"])
    await fork(store, "a", "b", 2)  # the same fork exists: no error
    with pytest.raises(ConflictError, match="log 'b' exists, but is not a fork of log 'a' after 1"):
        await fork(store, "a", "b", 1)
    with pytest.raises(OutOfRangeError, match="log 'a' has no entry 4: it has 1 to 3"):
        await fork(store, "a", "c", 4)
    assert await log(store).forks() == [b"b"]


async def test_shared_entries_are_deleted_with_the_last_log_that_contains_them() -> None:
    store = MemoryStore()
    await fill(log(store), "1", "2", "only in the parent")
    child = await fork(store, "a", "b", 2)
    await fill(child, "4")
    assert await log(store).delete() == [b"b"]
    assert await texts(log(store)) == []
    assert await texts(child) == ["1", "2", "4"]
    assert not any(b"only in the parent" in row.value for row in store.rows.values())
    await fill(log(store), "1")  # a new log, independent of the deleted one
    assert await child.delete() == []
    assert await texts(log(store)) == ["1"]
    await log(store).delete()
    assert store.rows == {}


async def test_a_pruned_log_keeps_its_positions_and_forgets_ids() -> None:
    store = MemoryStore()
    await fill(log(store), *"123456")
    child = await fork(store, "a", "b", 3)
    await child.prune(2)
    await log(store).prune(5)
    assert [entry.position for entry in await log(store).page(limit=9)] == [5, 6]
    assert await texts(child) == ["2", "3"]
    [new] = await log(store).append([("4", b"new")])
    assert new.position == 7
    await child.delete()
    assert await texts(log(store)) == ["5", "6", "new"]
    assert len(store.rows) == 2 + 3 * 2


def before_next_transaction(store: MemoryStore, change: Callable[[], Awaitable[object]]) -> None:
    """Run `change` right before the store's next transaction."""
    commit = store._commit

    async def late(command: TxnCommand, timeout: float | None) -> TxnResult:
        store._commit = commit  # type: ignore[method-assign]
        await change()
        return await commit(command, timeout)

    store._commit = late  # type: ignore[method-assign]


async def test_a_change_right_before_a_transaction_is_not_overwritten() -> None:
    store = MemoryStore()
    await fill(log(store), *"123456")
    before_next_transaction(store, lambda: fill(log(store), "7"))
    await log(store).prune(3)
    assert await texts(log(store)) == [*"34567"]

    before_next_transaction(store, lambda: log(store).prune(5))
    with pytest.raises(OutOfRangeError, match="it has 5 to 7"):
        await fork(store, "a", "b", 4)

    async def begin_anew() -> None:
        await log(store).delete()
        await fill(log(store), "new")

    before_next_transaction(store, begin_anew)
    with pytest.raises(OutOfRangeError, match="it has 1 to 1"):
        await fork(store, "a", "b", 6)
    before_next_transaction(store, begin_anew)
    await log(store).delete()
    assert store.rows == {}


async def test_an_id_that_is_reused_during_a_prune_is_still_stored_once() -> None:
    store = MemoryStore()
    await fill(log(store), *"123")
    store.requests_left = 2
    with pytest.raises(StoppedError):  # the log's start has moved, but the pruned entries still exist
        await log(store).prune(3)
    store.requests_left = None

    async def delete_first_and_use_again() -> None:
        await log(store).clean()
        await fill(log(store), "1")

    before_next_transaction(store, delete_first_and_use_again)
    await log(store).clean()
    await fill(log(store), "1")
    assert await texts(log(store)) == ["3", "1"]


async def test_an_id_can_be_reused_if_its_entry_is_deleted_right_after_a_conflict() -> None:
    store = MemoryStore()
    writer = log(store)
    await fill(writer, *"123")
    store.requests_left = 2
    with pytest.raises(StoppedError):
        await log(store).prune(3)
    store.requests_left = None
    await fill(writer, "4")
    commit = store._commit

    async def refuse_and_clean(command: TxnCommand, timeout: float | None) -> TxnResult:
        store._commit = commit  # type: ignore[method-assign]
        done = await commit(command, timeout)
        assert not done.succeeded
        await log(store).clean()
        return done

    store._commit = refuse_and_clean  # type: ignore[method-assign]
    await fill(writer, "1")
    assert await texts(writer) == [*"341"]


async def test_a_fork_created_during_a_delete_keeps_its_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = MemoryStore(page_max=1)
    # This decides the order of the readers' rows in the store. The first name gets "test/" before it.
    branches = iter([b"1", b"z3", b"z4", b"z2"])
    monkeypatch.setattr(sys.modules[Log.__module__], "token_bytes", lambda _: next(branches))
    await fill(log(store), *"123")
    await fork(store, "a", "b", 1)
    await fork(store, "a", "c", 3)
    range_of = store.range

    async def late(start: bytes, *args: Any, **kwargs: Any) -> RangeResult:
        rows = await range_of(start, *args, **kwargs)
        if any(pack(("reads", b"z3")) in row.key for row in rows.kvs):
            store.range = range_of  # type: ignore[method-assign]
            await fork(store, "c", "d", 3)
            await log(store, "c").delete()
        return rows

    store.range = late  # type: ignore[assignment,method-assign]
    await log(store).delete()
    assert await texts(log(store, "d")) == [*"123"]


async def test_an_entry_missing_from_the_store_is_reported_as_data_loss() -> None:
    store = MemoryStore()
    await fill(log(store), *"123")
    del store.rows[(await log(store).page(limit=3))[1].key]
    with pytest.raises(DataLossError, match="entry 2 of log 'a' was deleted"):
        await log(store).page(limit=3)


async def test_two_logs_and_another_key_change_atomically() -> None:
    store = MemoryStore()
    one, other = log(store, "a"), log(store, "b")
    await fill(one, "0")
    free = raftstate.where("taken").missing()

    async def both() -> Change:
        changes = [(await each.prepare_append([("x", b"x")])).change for each in (one, other)]
        return changes[0] + changes[1] + Change((free,), (raftstate.Put("taken", b""),))

    await fill(log(store, "a"), "1")  # `one` does not know of this entry, so its first attempt conflicts
    revision = await commit(store, both)
    assert {row.mod_revision for row in store.rows.values() if row.mod_revision >= revision} == {revision}
    assert (await texts(one), await texts(other)) == (["0", "1", "x"], ["x"])
    before = dict(store.rows)
    with pytest.raises(ConflictError):
        await commit(store, lambda: plus_taken(one))
    assert store.rows == before


async def plus_taken(log: Log) -> Change:
    append = await log.prepare_append([("y", b"")])
    return append.change + Change((raftstate.where("taken").missing(),))


async def test_a_transaction_keeps_to_the_limit_of_operations() -> None:
    store = MemoryStore(operations_max=120)
    made = await log(store).append([(None, b"")] * APPEND_MAX)
    assert len(made) == APPEND_MAX
    await log(store).append([(None, b"")] * APPEND_MAX)
    with pytest.raises(InvalidArgumentError, match="can store 50 entries, got 51"):
        await log(store).append([(None, b"")] * (APPEND_MAX + 1))
    await log(store).delete()
    assert store.rows == {}


# ---- random operations, also by writers that die or run concurrently

NAMES = st.sampled_from("abcd")
IDS = st.sampled_from(["1", "2", "3", "4", "5", "\0" * 100, "x" * 101])
STEPS = st.one_of(
    st.tuples(st.just("append"), NAMES, st.lists(IDS, min_size=1, max_size=3)),
    st.tuples(st.just("fork"), NAMES, NAMES, st.integers(1, 8)),
    st.tuples(st.just("prune"), NAMES, st.integers(1, 9)),
    st.tuples(st.just("delete"), NAMES),
)


class Plain:
    """The model of a log: a list of entries, each an (id, number). The first `first` entries are pruned."""

    def __init__(self, past: list[tuple[str, int]]) -> None:
        self.past = past
        self.entries = list(past)
        self.first = 0

    @property
    def read(self) -> list[tuple[str, int]]:
        return self.entries[self.first :]


class Twin:
    """The model of all logs. The number of an entry distinguishes entries with the same id."""

    def __init__(self) -> None:
        self.logs: dict[str, Plain] = {}
        self.count = 0

    @property
    def living(self) -> set[tuple[str, int]]:
        return {entry for log in self.logs.values() for entry in log.read}

    def append(self, name: str, ids: list[str]) -> None:
        log = self.logs.setdefault(name, Plain([]))
        for id in ids:
            if id not in {known for known, _ in self.living.union(log.read).intersection(log.entries)}:
                self.count += 1
                log.entries.append((id, self.count))

    def fork(self, name: str, child: str, position: int) -> type[Exception] | None:
        log = self.logs.get(name)
        if log is None or not log.first < position <= len(log.entries):
            return OutOfRangeError
        if child in self.logs:
            return None if self.logs[child].past == log.entries[:position] else ConflictError
        self.logs[child] = Plain(log.entries[:position])
        self.logs[child].first = log.first
        return None

    def prune(self, name: str, before: int) -> None:
        if log := self.logs.get(name):
            log.first = max(log.first, min(before - 1, len(log.entries)))

    def delete(self, name: str) -> None:
        self.logs.pop(name, None)


async def do(store: MemoryStore, step: Any, error: type[Exception] | None) -> None:
    kind, name, *rest = step
    if kind == "append":
        await log(store, name).append([(id, b"") for id in rest[0]])
    elif kind == "prune":
        await log(store, name).prune(*rest)
    elif kind == "delete":
        await log(store, name).delete()
    elif error is None:
        await fork(store, name, *rest)
    else:
        with pytest.raises(error):
            await fork(store, name, *rest)


async def ids_of(store: MemoryStore) -> dict[str, list[str]]:
    return {name: [entry.id for entry in await log(store, name).page(limit=99)] for name in "abcd"}


@pytest.mark.gate
@given(st.lists(st.tuples(STEPS, st.none() | st.integers(0, 12)), max_size=25), st.integers(1, 5))
def test_logs_match_the_model_even_if_writers_die_at_any_request(
    steps: list[tuple[Any, int | None]], page_max: int
) -> None:
    async def run() -> None:
        store, twin = MemoryStore(page_max), Twin()
        for step, dies_after in steps:
            before = await ids_of(store)
            error = getattr(twin, step[0])(*step[1:])
            after = {
                name: [id for id, _ in twin.logs[name].read] if name in twin.logs else [] for name in "abcd"
            }
            if dies_after is not None:
                store.requests_left = dies_after
                with contextlib.suppress(StoppedError):
                    await do(store, step, error)
                store.requests_left = None
                assert await ids_of(store) in (before, after)
            await do(store, step, error)
            assert await ids_of(store) == after
            assert len(store.rows) == 2 * len(twin.living) + 2 * len(twin.logs)

    asyncio.run(run())


@pytest.mark.parametrize("seed", seeds(25, 100))
def test_concurrent_operations_lose_no_entries_and_leave_no_rows(seed: int) -> None:
    dice = Random(seed)
    store = MemoryStore(page_max=3)
    store.turns = lambda: dice.randint(1, 9)

    async def worker() -> None:
        for _ in range(8):
            step = dice.choice(
                [
                    ("append", dice.choice("abc"), [f"{dice.randrange(9)}"]),
                    ("fork", dice.choice("abc"), dice.choice("abc"), dice.randint(1, 6)),
                    ("prune", dice.choice("abc"), dice.randint(2, 6)),
                    ("delete", dice.choice("abc")),
                ]
            )
            with contextlib.suppress(ConflictError, OutOfRangeError):
                await do(store, step, None)

    async def run() -> None:
        await fill(log(store), *"123456")
        await asyncio.gather(worker(), worker(), worker())
        read = {entry.key for name in "abc" for entry in await log(store, name).page(limit=99)}
        heads = [head for name in "abc" if (head := await log(store, name).head()) is not None]
        assert len(store.rows) == 2 * len(read) + 2 * len(heads)

    asyncio.run(run())
