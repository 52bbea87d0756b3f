"""The event loop leaves work to threads while pages are cold."""

from __future__ import annotations

import asyncio
import os
import resource
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator
from mmap import PAGESIZE
from pathlib import Path
from typing import Any

import pytest

from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import CompactTo
from raftstate.server.node.files import checkpoints
from raftstate.server.node.files.old_entries import OldEntries
from raftstate.server.node.service import ReadConsistency
from raftstate.server.storage import waits
from raftstate.server.storage.log import log as log_module
from raftstate.server.storage.state import transactions
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.waits import ColdError, WaitBudget, major_faults
from tests.server.node.files.rig import HeldThread
from tests.server.node.files.rig import Rig as ApplierRig
from tests.server.node.rig import Rig, puts, reader
from tests.server.node.watch.rig import create, read_until, spec
from tests.server.storage.log_helpers import NO_LIMIT, new_log, put, run
from tests.support.waiting import until_async

KEYS = [f"k{n:03}" for n in range(100)]
FEW = 10


class Disk:
    """Makes each row slow. While `is_cold`, each also has a page fault."""

    def __init__(self) -> None:
        self.is_cold = False
        self.now_s = 0.0
        self.faults: Counter[int] = Counter()

    @property
    def loop_faults(self) -> int:
        return self.faults[threading.get_ident()]

    def step(self) -> float:
        self.now_s += 0.004
        return self.now_s

    def major_faults(self) -> int:
        self.faults[threading.get_ident()] += self.is_cold
        return self.faults[threading.get_ident()]


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    disk = Disk()
    monkeypatch.setattr(transactions, "monotonic", disk.step)
    monkeypatch.setattr(log_module, "monotonic", disk.step)
    monkeypatch.setattr(waits, "monotonic", lambda: disk.now_s)
    monkeypatch.setattr(waits, "major_faults", disk.major_faults)
    return disk


@pytest.fixture
async def rig(tmp_path: Path, disk: Disk) -> AsyncIterator[Rig]:
    """A node with `KEYS` in its file."""
    rig = Rig(tmp_path)
    await rig.write(puts(*KEYS))
    rig.applier._queue.put(lambda: flush(rig.state))
    yield rig
    await rig.close()
    assert rig.halts == []


def flush(state: StateStore) -> None:
    with state.write() as tables:
        tables.flush()


async def get_all(rig: Rig) -> None:
    async with reader(rig, ReadConsistency.LOCAL) as state:
        pairs = await state.get_many([(key.encode(), 0) for key in KEYS], 1 << 20)
        assert [pair.key.decode() for pair in pairs] == KEYS
        assert await state.get(pairs[0].key) == pairs[0]


@pytest.mark.case(153)
async def test_cold_gets_go_to_threads_and_come_back_when_pages_are_warm(rig: Rig, disk: Disk) -> None:
    disk.is_cold = True
    for _ in range(4):  # longer than `COLD_S`
        await get_all(rig)
    assert 0 < disk.loop_faults < FEW
    disk.is_cold = False
    disk.now_s += waits.COLD_S
    rig.node.readers._cold_reads.shutdown()
    await get_all(rig)


@pytest.mark.case(154)
async def test_slow_rows_without_page_faults_stay_on_the_loop(rig: Rig, disk: Disk) -> None:
    await get_all(rig)
    assert list(disk.faults) == [threading.get_ident()]


async def test_a_cold_short_range_goes_to_a_thread(rig: Rig, disk: Disk) -> None:
    disk.is_cold = True
    async with reader(rig, ReadConsistency.LOCAL) as state:
        page = await state.range(b"k", None, limit=0, keys_only=False, count_only=False, bytes_max=1 << 20)
    assert ([kv.key.decode() for kv in page.kvs], page.count) == (KEYS, len(KEYS))
    assert 0 < disk.loop_faults < FEW


@pytest.mark.parametrize("cancels", [1, 3])
async def test_a_cancelled_get_keeps_its_transaction_until_the_thread_is_done(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, cancels: int
) -> None:
    began, resumed = threading.Event(), threading.Event()
    monkeypatch.setattr(rig.node.readers.budget, "is_cold", lambda: True)
    monkeypatch.setattr(Reader, "get_many", lambda *_: (began.set(), resumed.wait(10)))
    getting = asyncio.ensure_future(get_all(rig))
    await until_async(began.is_set)
    for _ in range(cancels):  # a deadline, the end of a stream, and the node's stop
        getting.cancel()
        await asyncio.sleep(0)
    open_reads = rig.node.readers.open_count
    resumed.set()
    await asyncio.wait([getting])
    assert (open_reads, rig.node.readers.open_count, getting.cancelled()) == (1, 0, True)


async def test_cold_entries_are_applied_once_on_the_thread(rig: Rig, disk: Disk) -> None:
    disk.is_cold, before = True, rig.machine.revision
    for _ in range(3):
        await rig.write(puts(*KEYS))
    assert rig.machine.revision == before + 3 * len(KEYS)
    assert 0 < disk.loop_faults < FEW


async def test_cold_work_stays_on_the_loop_if_no_thread_can_be_started(
    rig: Rig, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    disk.is_cold, before = True, rig.machine.revision
    await get_all(rig)
    await rig.write(puts(*KEYS))
    assert rig.machine.revision == before + len(KEYS)


async def test_a_slow_checkpoint_moves_commits_to_the_thread(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "SLOW_NS", -1)
    rig.applier._queue.put(rig.applier.checkpoints.take)
    threads, write = set(), rig.state.write

    def watched(*args: Any) -> Any:
        threads.add(threading.current_thread().name)
        return write(*args)

    monkeypatch.setattr(rig.state, "write", watched)
    await rig.put(b"a")
    assert threads == {"raftstate-apply"}


@pytest.mark.case(155)
async def test_a_leader_makes_up_for_checks_that_fell_while_a_thread_applied(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks: list[int] = []
    monkeypatch.setattr(type(rig.applier), "is_busy", True)
    monkeypatch.setattr(rig.driver.housekeeping, "check", lambda _, index: checks.append(index))
    rig.driver.housekeeping.ticked(rig.driver.ticked_ns)
    await rig.put(b"a")
    assert checks


@pytest.mark.gate
async def test_a_cold_sweep_ends_on_the_thread(tmp_path: Path, disk: Disk) -> None:
    rig = ApplierRig(tmp_path)
    await rig.overwrite(2)
    await rig.apply(rig.entry_of(CompactTo(rig.machine.revision)))
    disk.is_cold = True
    await rig.until_swept()
    await rig.apply(rig.entry(rig.puts([], b"")))  # it follows the last slice's commit
    assert rig.changes() == 500
    assert 0 < disk.loop_faults < FEW
    assert await rig.close()


@pytest.mark.case(156)
@pytest.mark.parametrize("is_behind", [False, True])
async def test_a_watch_gets_each_cold_change_once(rig: Rig, disk: Disk, *, is_behind: bool) -> None:
    stream, first = rig.node.watches(), 2 if is_behind else rig.machine.revision + 1
    disk.is_cold = True
    await create(stream, spec(1, b"k", prefix=True, start=first, prev_kv=True))
    await rig.write(puts(*KEYS))
    reading = asyncio.ensure_future(read_until(stream, 1, rig.machine.revision))
    await asyncio.wait([reading], timeout=10)
    assert not reading.cancel()
    assert reading.result() == list(range(first, rig.machine.revision + 1))
    assert disk.loop_faults < 2 * FEW < disk.faults.total()


@pytest.mark.case(157)
def test_a_cold_log_gives_few_entries_until_a_thread_has_read_them(tmp_path: Path, disk: Disk) -> None:
    log, thread, sent = new_log(tmp_path / "log", window_bytes=1), HeldThread(), []
    put(log, run(1, 100))
    log.budget = WaitBudget()
    old = OldEntries(log, thread, NO_LIMIT, lambda peer: sent.append(old.can_read_from(peer, 5)))
    assert log.entries(1, 101, NO_LIMIT) == run(1, 100)
    assert old.can_read_from(2, 5)
    disk.is_cold = True
    assert log.entries(1, 101, NO_LIMIT) == run(1, 4)
    assert [old.can_read_from(2, 5), old.can_read_from(2, 5), old.can_read_from(3, 100)] == [
        False,
        False,
        True,
    ]
    thread.finish()
    assert (sent, thread.held) == ([True], [])
    log.close()


@pytest.mark.case(158)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux drops a file from the page cache")
@pytest.mark.parametrize("is_reopened", [False, True])
def test_the_loop_reads_a_large_value_only_if_it_is_in_memory(tmp_path: Path, *, is_reopened: bool) -> None:
    state, value = StateStore.create(tmp_path, 64 << 20), bytes(8 << 20)
    state.space()  # a read, while there is no large value
    with state.write() as tables:
        tables.put_many(Table.CHANGES, [(b"large", value)], append=True)
    state.checkpoint(1)
    if is_reopened:
        state.close(clean=True)
        state = StateStore.open(tmp_path)
    with (state.path / "data.mdb").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    at_start, refused = major_faults(), 0
    for read in (lambda rows: rows.get(Table.CHANGES, b"large"), lambda rows: list(rows.scan(Table.CHANGES))):
        try:
            with state.read(WaitBudget()) as tables:
                read(tables)
        except ColdError:
            refused += 1
    assert major_faults() - at_start < FEW
    blocks = resource.getrusage(resource.RUSAGE_SELF).ru_inblock
    with state.read() as tables:
        tables.get(Table.CHANGES, b"large")
    blocks = resource.getrusage(resource.RUSAGE_SELF).ru_inblock - blocks
    assert refused == (2 if blocks * 512 > len(value) // 2 else 0)  # a tmpfs drops nothing
    assert major_faults() - at_start < len(value) // 4096 // 4, "its pages are fetched together"
    with state.read(WaitBudget()) as tables:
        assert tables.get(Table.CHANGES, b"large") == value
    state.close(clean=True)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux drops a file from the page cache")
@pytest.mark.parametrize("value_bytes", [60 << 10, 1 << 20])
async def test_a_thread_asks_for_all_pages_of_a_cold_value_at_once(tmp_path: Path, value_bytes: int) -> None:
    state, budget = StateStore.create(tmp_path, 64 << 20), WaitBudget()
    rows = [(b"%02d" % number, bytes(value_bytes)) for number in range(8)]
    with state.write() as tables:
        tables.put_many(Table.CHANGES, rows, append=True)
    state.checkpoint(1)
    with (state.path / "data.mdb").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def count_faults() -> int:
        budget.exhaust()
        with state.read(budget) as tables:
            at_start = major_faults()
            assert [(key, tables.get(Table.CHANGES, key)) for key, _ in rows] == rows
            return major_faults() - at_start

    faults = await asyncio.to_thread(count_faults)
    state.close(clean=True)
    assert faults < len(rows) * value_bytes // PAGESIZE // 2
