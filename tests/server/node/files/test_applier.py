"""The applier with a real state and log: what runs on the event loop and what on a thread, and how the log is
cut."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lmdb
import pytest

from raftstate.errors import DataLossError, ResourceExhaustedError, StorageError
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.tables import ReadTables
from raftstate.server.machine.types import BatchResult, CompactTo, EntryResult
from raftstate.server.node.files import applier as applier_module
from raftstate.server.node.files import checkpoints, log_compaction
from raftstate.server.node.files import checkpoints as checkpoints_module
from raftstate.server.node.files.applier import KEYS_ON_LOOP_MAX
from raftstate.server.storage.files import durable_write
from raftstate.server.storage.state import buffer
from raftstate.server.storage.state import checkpoint as checkpoint_module
from raftstate.server.storage.state.state import ReadTransaction, StateStore
from raftstate.server.storage.state.transactions import WritableRows
from tests.server.node.files.rig import Rig, state_of, until_cut, until_durable
from tests.support.waiting import until_async


async def test_waiting_batches_share_a_transaction_and_each_gets_its_own_results(rig: Rig) -> None:
    first, second = (rig.entry(rig.puts([key], b"v")) for key in ("a", "b"))
    before = sum(rig.applier.apply_seconds.snapshot().counts)
    results: list[list[EntryResult]] = []

    def hand_over() -> None:
        for entry in (first, second):
            rig.applier.apply([entry], {}, results.append)

    rig.applier.between_transactions(hand_over)
    assert [[each.index for each in portion] for portion in results] == [[1], [2]]
    assert sum(rig.applier.apply_seconds.snapshot().counts) == before + 1


async def test_after_a_long_transaction_others_get_some_turns_of_the_loop(rig: Rig, monkeypatch) -> None:
    monkeypatch.setattr(applier_module, "LONG_NS", 0)
    monkeypatch.setattr(applier_module, "YIELDED_NS", 10**12)
    results, turns = [], 0
    for key in "ab":
        rig.applier.apply([rig.entry(rig.puts([key], b"v"))], {}, results.append)
    while len(results) < 2:
        turns += 1
        await asyncio.sleep(0)
    assert turns == applier_module.YIELDED_TURNS


async def test_reads_that_a_transaction_has_released_go_before_a_checkpoint(rig: Rig, monkeypatch) -> None:
    monkeypatch.setattr(checkpoints_module, "CHECKPOINT_COMMANDS", 1)
    monkeypatch.setattr(applier_module, "YIELDED_NS", 10**12)
    order, loop = [], asyncio.get_running_loop()
    monkeypatch.setattr(rig.applier.checkpoints, "take", lambda: order.append("checkpoint"))

    def release(_results: object) -> None:
        loop.call_soon(loop.call_soon, order.append, "read")  # it takes two turns

    rig.applier.apply([rig.entry(rig.puts(["a"], b"v"))], {}, release)
    await until_async(lambda: len(order) >= 2)
    assert order[:2] == ["read", "checkpoint"]


@pytest.mark.gate
async def test_a_long_range_delete_runs_on_a_thread_and_later_entries_wait_for_it(rig: Rig) -> None:
    keys = [f"k/{number:05d}" for number in range(KEYS_ON_LOOP_MAX + 500)]
    for at in range(0, len(keys), 500):
        await rig.apply(rig.entry(rig.puts(keys[at : at + 500], b"v")))
    delete = CommandBatch()
    operation = delete.commands.add(serial=1).delete
    operation.key, operation.range_end = b"k/", b"k0"
    turns = 0
    deleting = asyncio.ensure_future(rig.apply(rig.entry(delete)))
    following = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["after"], b"v"))))
    while not deleting.done():
        turns += 1
        await asyncio.sleep(0)
    result = (await deleting)[0].items[0]
    assert isinstance(result, BatchResult)
    assert result.answers[0].deleted == len(keys)
    assert turns > 10
    assert (await following)[0].index == rig.index
    with rig.state.read() as tables:
        assert Reader(tables).range(b"", None).count == 1


async def test_a_long_portion_that_began_on_the_loop_is_undone_on_a_thread(rig: Rig) -> None:
    keys = [f"k/{number:05d}" for number in range(KEYS_ON_LOOP_MAX + 500)]
    for at in range(0, len(keys), 500):
        await rig.apply(rig.entry(rig.puts(keys[at : at + 500], b"v")))
    loaded: list[bool] = []
    load = rig.machine.roll_back

    def watched(tables: ReadTables) -> None:
        loaded.append(threading.current_thread() is threading.main_thread())
        load(tables)

    rig.machine.roll_back = watched  # type: ignore[method-assign]
    delete = CommandBatch()
    operation = delete.commands.add(serial=1).delete
    operation.key, operation.range_end = b"k/", b"k0"
    await rig.apply(rig.entry(delete))
    assert loaded == [False]


# -- observers


async def test_observers_hear_of_each_transaction_that_changes_the_newest_or_the_compacted_revision(
    rig: Rig,
) -> None:
    told: list[tuple[int, int]] = []

    def observe() -> None:
        with rig.state.read() as tables:
            reader = Reader(tables)
        told.append((reader.revision, reader.compacted_revision))

    rig.events.changed = observe
    await rig.apply(rig.entry(rig.puts(["a"], b"1")), rig.entry(rig.puts(["a"], b"2")))
    await rig.apply(rig.entry(CommandBatch()))
    await rig.apply(rig.entry_of(CompactTo(3)))
    await rig.apply(rig.entry_of(CompactTo(2)))
    await rig.until_swept()
    assert told == [(3, 0), (3, 3)]


class FullDisk:
    """Makes the state's transactions and checkpoints fail with a full disk while `full` is set."""

    def __init__(self, rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
        self.full = True
        self.refused = 0
        opened = rig.state._opened
        self._commit, self._abort = opened._commit, opened._abort
        for module in (applier_module, checkpoints):
            monkeypatch.setattr(module, "FULL_RETRY_S", 0.001)
        monkeypatch.setattr(opened, "_commit", self.commit)
        monkeypatch.setattr(buffer, "OPEN_BYTES_MAX", 0)  # so that each write needs a commit
        monkeypatch.setattr(checkpoint_module, "durable_write", self.durable_write)

    def check(self) -> None:
        if self.full:
            self.refused += 1
            raise StorageError("the disk is full", detail={"errno": errno.ENOSPC})

    def commit(self, transaction: Any, dirtied_bytes: Any) -> None:
        try:
            self.check()
        except StorageError:
            self._abort(transaction)
            raise
        self._commit(transaction, dirtied_bytes)

    def durable_write(self, path: Path, content: bytes) -> None:
        self.check()
        durable_write(path, content)

    async def until_refused(self, times: int) -> None:
        await until_async(lambda: self.refused >= times)


@pytest.mark.case(65)
async def test_no_answer_is_sent_before_its_transaction_has_committed(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds for transactions that can't stay open, because only their commit can fail."""
    monkeypatch.setattr(buffer, "OPEN_BYTES_MAX", 0)
    answered: list[int] = []
    answered_at_commits: list[list[int]] = []
    opened = rig.state._opened
    commit = opened._commit

    def watched(transaction: Any, dirtied_bytes: Any) -> None:
        answered_at_commits.append(list(answered))
        commit(transaction, dirtied_bytes)

    monkeypatch.setattr(opened, "_commit", watched)
    for number in range(2):
        entry = rig.entry(rig.puts(["k"], b"%d" % number))
        rig.applier.apply([entry], {}, lambda results: answered.extend(each.index for each in results))
    await until_async(lambda: len(answered) == 2)  # the applier may yield after the first
    assert (answered_at_commits, answered) == ([[], [1]], [1, 2])


@pytest.mark.case(52)
@pytest.mark.case(65)
@pytest.mark.parametrize("is_cold", [False, True])
async def test_entries_that_meet_a_full_disk_are_applied_and_answered_once_when_there_is_room(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_cold: bool
) -> None:
    monkeypatch.setattr(rig.applier._budget, "is_cold", lambda: is_cold)
    await rig.apply(rig.entry(rig.puts(["before"], b"v")))
    disk = FullDisk(rig, monkeypatch)
    first = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["a"], b"1"))))
    await disk.until_refused(3)
    second = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["a"], b"2"))))
    await disk.until_refused(6)
    assert caplog.text.count("no room to apply") == 1
    assert rig.applier.full == "the disk is full"
    assert not first.done()
    with rig.state.read() as tables:
        reader = Reader(tables)
        assert (reader.applied_index, reader.get(b"a")) == (1, None)
        assert reader.get(b"before") is not None
    disk.full = False
    results = [*await first, *await second]
    assert [(result.index, result.revision) for result in results] == [(2, 3), (3, 4)]
    await until_async(lambda: rig.applier.full is None)  # after a checkpoint
    with rig.state.read() as tables:
        pair = Reader(tables).get(b"a")
        assert pair is not None
        assert (pair.value, pair.version) == (b"2", 2)
    await until_durable(rig, 3)


@pytest.mark.gate
@pytest.mark.case(52)
async def test_a_transaction_on_a_thread_is_also_tried_again_after_a_full_disk(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for start in range(0, KEYS_ON_LOOP_MAX + 200, 400):
        await rig.apply(rig.entry(rig.puts([f"k{number:05d}" for number in range(start, start + 400)], b"v")))
    disk = FullDisk(rig, monkeypatch)
    batch = CommandBatch()
    delete = batch.commands.add(serial=1).delete
    delete.key, delete.range_end = b"k", b"l"
    deleting = asyncio.ensure_future(rig.apply(rig.entry(batch)))
    while not rig.applier.is_busy:  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0)
    # This later entry must be applied after the delete.
    later: asyncio.Future[list[EntryResult]] = asyncio.get_running_loop().create_future()
    rig.applier.apply([rig.entry(rig.puts(["k"], b"after"))], {}, later.set_result)
    await disk.until_refused(3)
    assert not deleting.done()
    disk.full = False
    [result], [after] = await deleting, await later
    assert (after.index, after.revision) == (result.index + 1, result.revision + 1)
    [item] = result.items
    assert isinstance(item, BatchResult)
    assert item.answers[0].deleted >= KEYS_ON_LOOP_MAX
    await until_durable(rig, rig.index)


@pytest.mark.case(52)
async def test_a_checkpoint_that_meets_a_full_disk_is_published_later(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.apply(rig.entry(rig.puts(["a"], b"1")))
    with rig.state.write() as tables:
        tables.flush()
    disk = FullDisk(rig, monkeypatch)
    rig.applier.checkpoints.take()
    await disk.until_refused(3)
    assert rig.state.durable_applied_index == 0
    disk.full = False
    await until_durable(rig, 1)
    await rig.apply(rig.entry(rig.puts(["b"], b"1")))


@pytest.mark.case(52)
async def test_a_checkpoint_without_room_for_the_buffered_rows_begins_later(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.apply(rig.entry(rig.puts(["a"], b"1")))
    monkeypatch.setattr(checkpoints, "CHECKPOINT_NS", 1_000_000)
    disk = FullDisk(rig, monkeypatch)
    rig.applier.checkpoints.take()
    assert (disk.refused, rig.applier.checkpoints.is_under_way, state_of(rig)) == (1, False, (1, 1, 1))
    disk.full = False
    await until_durable(rig, 1)
    assert rig.halts == []


async def test_applying_in_memory_ends_at_its_limit_and_goes_on_after_a_checkpoint(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(applier_module, "IN_MEMORY_BYTES_MAX", 100_000)
    disk = FullDisk(rig, monkeypatch)
    monkeypatch.setattr(rig.state._opened, "_commit", disk._commit)  # only the checkpoint's file has no room
    rig.applier.checkpoints.take()
    await until_async(lambda: rig.applier.full)
    size_bytes = rig.state.size_bytes()
    await rig.apply(rig.entry(rig.puts(["a"], bytes(300_000))))
    second = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["b"], b"1"))))
    await until_async(lambda: rig.log.last_index() == 2)
    await disk.until_refused(disk.refused + 3)
    assert (state_of(rig), rig.state.size_bytes()) == ((1, 1, 1), size_bytes)
    disk.full = False
    await second
    assert (state_of(rig), rig.applier.full) == ((2, 2, 2), None)


async def test_damage_that_a_checkpoint_meets_is_repaired_like_any_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(tmp_path)
    await rig.apply(rig.entry(rig.puts(["a"], b"1")))
    found: list[DataLossError] = []
    damage = DataLossError("a page is damaged")

    def put_many(*_: object, append: bool = False) -> None:
        raise damage

    def damaged(error: DataLossError) -> bool:
        found.append(error)
        return True

    rig.events.damaged = damaged
    monkeypatch.setattr(WritableRows, "put_many", put_many)
    rig.applier.checkpoints.take()
    assert (found, rig.applier.is_stalled, rig.halts, state_of(rig)) == ([damage], True, [], (1, 1, 1))
    assert not await rig.close()


@pytest.mark.case(52)
async def test_a_node_may_stop_while_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(tmp_path)
    rig.state.checkpoint(0)
    await rig.apply(rig.entry(rig.puts(["a"], b"1")))
    disk = FullDisk(rig, monkeypatch)
    lost = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["a"], b"2"))))
    await disk.until_refused(2)
    assert not await rig.close()
    assert rig.halts == []
    lost.cancel()
    disk.full = False
    again = Rig(tmp_path, create=False)
    assert again.machine.applied_index == 0  # the entries after the last checkpoint are only in the log
    assert again.log.last_index() == 2
    await again.close()


def all_slots(state: StateStore) -> Iterator[ReadTransaction]:
    """Take all reader slots that are free."""
    while True:
        try:
            yield state.read()
        except ResourceExhaustedError:
            return


@pytest.mark.case(58)
async def test_without_a_reader_slot_checkpoints_wait_and_writes_go_on(rig: Rig) -> None:
    # The list holds the transactions. A slot becomes free when its transaction is no longer referenced.
    readers = list(all_slots(rig.state))
    await rig.apply(rig.entry(rig.puts(["a"], b"1")))
    rig.applier.checkpoints.take()
    await rig.apply(rig.entry(rig.puts(["b"], b"1")))
    assert rig.state.durable_applied_index == 0
    readers.clear()
    rig.applier.checkpoints.take()
    await until_durable(rig, 1)


async def test_while_disk_space_is_short_the_log_is_cut_almost_up_to_the_checkpoint(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_compaction, "SCARCE_MARGIN_ENTRIES", 3)
    for number in range(12):
        await rig.apply(rig.entry(rig.puts(["k"], b"%d" % number)))
    rig.applier.checkpoints.take()
    await until_durable(rig, 12)
    await until_cut(rig, 2)
    rig.applier.log.set_space_short(short=True)
    await until_cut(rig, 10)
    rig.applier.log.set_space_short(short=False)


@pytest.mark.case(64)
async def test_the_log_is_not_cut_beyond_a_checkpoint_that_is_not_durable_yet(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_compaction, "SCARCE_MARGIN_ENTRIES", 1)
    for number in range(4):
        await rig.apply(rig.entry(rig.puts(["k"], b"%d" % number)))
    rig.applier.checkpoints.take()
    await until_durable(rig, 4)
    synced = threading.Event()
    sync_data = checkpoint_module.sync_data

    def slowly(environment: lmdb.Environment) -> None:
        assert synced.wait(30)
        sync_data(environment)

    monkeypatch.setattr(checkpoint_module, "sync_data", slowly)
    try:
        for number in range(8):
            await rig.apply(rig.entry(rig.puts(["k"], b"%d" % number)))
        rig.applier.checkpoints.take()
        await rig.apply(rig.entry(rig.puts(["k"], b"last")))
        rig.applier.log.set_space_short(short=True)
        behind_the_cut: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        rig.writer.compact(0, behind_the_cut.set_result)
        assert await behind_the_cut is None
        assert rig.log.first_index() <= rig.state.durable_applied_index + 1 == 5
    finally:
        synced.set()
    await until_durable(rig, 12)
    await until_cut(rig, 12)
    rig.applier.log.set_space_short(short=False)


async def test_the_log_is_cut_again_if_space_becomes_short_during_a_cut(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_compaction, "SCARCE_MARGIN_ENTRIES", 3)
    compact = rig.writer.compact
    held: list[Callable[[], None]] = []
    monkeypatch.setattr(rig.writer, "compact", lambda index, done: held.append(lambda: compact(index, done)))
    for number in range(12):
        await rig.apply(rig.entry(rig.puts(["k"], b"%d" % number)))
    rig.applier.checkpoints.take()
    await until_durable(rig, 12)
    await until_async(lambda: held)
    rig.applier.log.set_space_short(short=True)
    assert len(held) == 1
    monkeypatch.setattr(rig.writer, "compact", compact)
    held[0]()
    await until_cut(rig, 10)
    rig.applier.log.set_space_short(short=False)


async def test_a_stop_during_a_checkpoint_is_clean_although_another_one_is_due(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopping, sync_data = threading.Event(), checkpoint_module.sync_data

    def slowly(environment: lmdb.Environment) -> None:
        stopping.wait(10)
        sync_data(environment)

    monkeypatch.setattr(checkpoints, "CHECKPOINT_COMMANDS", 1)
    monkeypatch.setattr(checkpoint_module, "sync_data", slowly)
    await rig.apply(rig.entry(rig.puts(["a"], b"1")))
    await rig.apply(rig.entry(rig.puts(["a"], b"2")))
    asyncio.get_running_loop().call_soon(stopping.set)
    assert await rig.applier.close()
    assert rig.halts == []


async def test_a_checkpoint_that_ends_while_the_node_stops_does_not_cut_the_log(rig: Rig) -> None:
    errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    await rig.apply(rig.entry(rig.puts(["k"], b"1")))
    rig.writer.close()
    rig.applier.checkpoints.take()
    await until_durable(rig, 1)
    await rig.applier.close()
    assert errors == []


async def test_the_log_drops_its_first_entry_at_once_but_no_entry_that_is_still_needed(rig: Rig) -> None:
    needed: list[int | None] = [1]
    rig.events.log_needed_from = lambda: needed[0]
    await rig.apply(rig.entry(rig.puts(["a"], b"v")))
    await until_async(lambda: rig.log.first_index() == 2)
    rig.applier.log._margin_entries = 1
    for _ in range(8):
        await rig.apply(rig.entry(rig.puts(["a"], b"v")))
    await checkpointed(rig)
    assert rig.log.first_index() == 2
    needed[0] = 4
    await log_begins(rig, lambda: 5)
    needed[0] = None
    await log_begins(rig, lambda: rig.index)


async def log_begins(rig: Rig, index: Callable[[], int]) -> None:
    """Write until the log begins at `index`. A checkpoint that ends during a cut starts no cut, but the next
    one does."""
    async with asyncio.timeout(20):
        while True:
            await rig.apply(rig.entry(rig.puts(["a"], b"v")))
            await checkpointed(rig)
            if rig.log.first_index() == index():
                return


async def checkpointed(rig: Rig) -> None:
    """Wait until the whole state is durable and no cut of the log is under way."""

    def is_done() -> bool:
        if rig.state.durable_applied_index >= rig.index and not rig.applier.log.is_under_way:
            return True
        rig.applier.checkpoints.take()
        return False

    await until_async(is_done)


@pytest.mark.parametrize("other", [None, "put", "lease_grant"])
async def test_checkpoints_learn_whether_only_leases_were_renewed(rig: Rig, monkeypatch, other) -> None:
    await rig.apply(rig.entry(CommandBatch(commands=[{"lease_grant": {"id": 5, "ttl_ms": 9_000}}])))
    told = []
    monkeypatch.setattr(
        rig.applier.checkpoints, "applied", lambda _, only_renewals: told.append(only_renewals)
    )
    commands = {"put": {"key": b"k"}, "lease_grant": {"ttl_ms": 9_000}}
    others = [{"serial": 2, other: commands[other]}] if other else []
    await rig.apply(rig.entry(CommandBatch(commands=[{"serial": 1, "lease_renew": {"id": 5}}, *others])))
    assert told == [other is None]
