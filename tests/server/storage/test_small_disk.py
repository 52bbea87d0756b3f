"""The log and the state on a real disk that is full."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from queue import Empty, SimpleQueue

import pytest

from raftstate.errors import StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.raft.storage import payload_bytes
from raftstate.server.raft.types import HardState
from raftstate.server.storage.directory import read_eio
from raftstate.server.storage.files import is_full
from raftstate.server.storage.log.renewal import renew_log
from raftstate.server.storage.log.writer import COMPACTION_SLICE_ENTRIES, LogWriter
from raftstate.server.storage.state.state import StateStore
from tests.server.storage.log_helpers import content, entry, new_log, put, reopen, run
from tests.support.small_disk import SmallDisk, small_disk

pytestmark = pytest.mark.root

DISK_BYTES = 24 << 20
MAP_BYTES = 1 << 30


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    with small_disk(tmp_path, DISK_BYTES) as disk:
        yield disk


def refused(write: Callable[[int], None]) -> StorageError:
    """Call `write` with 0, 1 and so on until it fails, and return the error."""
    for number in count():
        try:
            write(number)
        except StorageError as error:
            return error
    raise AssertionError


@pytest.mark.case(51)
@pytest.mark.case(52)
def test_a_log_on_a_full_disk_keeps_its_entries_and_continues_when_there_is_room(disk: SmallDisk) -> None:
    log = new_log(disk.path / "log")
    put(log, run(1, 3), HardState(1, 1, 3))
    disk.fill()
    error = refused(lambda number: put(log, [entry(4 + number, data=b"x" * 3_000)]))
    assert is_full(error), error
    written = log.last_index()
    assert read_eio(disk.path) is None
    before = content(log)
    assert before[2][:3] == run(1, 3)
    for _ in range(3):
        error = refused(lambda _number: put(log, [entry(written + 1, data=b"y" * 100_000)]))
        assert is_full(error), error
        assert content(log) == before
    disk.free()
    put(log, [entry(written + 1, data=b"y" * 100_000)])
    after = content(log)
    log.close()
    again = reopen(disk.path / "log")
    assert content(again) == after == (*before[:2], [*before[2], entry(written + 1, data=b"y" * 100_000)])
    again.close()


@pytest.mark.case(52)
@pytest.mark.case(53)
def test_a_log_that_was_written_in_part_is_copied_once_there_is_room(disk: SmallDisk) -> None:
    """Only a part of a large value fits on the disk, and then LMDB reports EIO instead of a full disk."""
    log = new_log(disk.path / "log")
    put(log, run(1, 3), HardState(1, 1, 3))
    disk.fill(but_bytes=300_000)
    error = refused(lambda number: put(log, [entry(4 + number, data=bytes([number]) * (1 << 20))]))
    before = content(log)
    log.close()
    assert not is_full(error), "the write should have failed with EIO"
    disk.fill()
    with pytest.raises(StorageError) as no_room:
        renew_log(disk.path / "log", map_bytes=MAP_BYTES)
    assert is_full(no_room.value)
    disk.free()
    if read_eio(disk.path) is None:
        # There was no room for the marker, either, and the error has a note about that.
        assert error.__notes__
    renew_log(disk.path / "log", map_bytes=MAP_BYTES)
    again = reopen(disk.path / "log")
    assert content(again) == before
    put(again, [entry(before[2][-1].index + 1, data=b"z" * (1 << 20))])
    again.close()


@pytest.mark.case(52)
def test_a_write_that_fits_only_in_part_waits_for_room_and_the_log_need_not_be_copied(
    disk: SmallDisk,
) -> None:
    log = new_log(disk.path / "log")
    posted: SimpleQueue[Callable[[], None]] = SimpleQueue()
    writer = LogWriter(log, posted.put, clock_ns=time.monotonic_ns)
    told: list[BaseException | None] = []
    disk.fill(but_bytes=300_000)
    writer.append(HardState(1, 1, 0), [entry(1)], told.append)
    posted.get(timeout=10)()
    assert told == [None]
    writer.append(None, [entry(2, data=bytes(1 << 20))], told.append)
    with pytest.raises(Empty):
        posted.get(timeout=0.5)
    assert writer.full is not None
    disk.free()
    posted.get(timeout=10)()
    assert told == [None, None]
    writer.close()
    assert read_eio(disk.path) is None
    assert log.last_index() == 2
    log.close()


@pytest.mark.case(52)
@pytest.mark.case(51)
@pytest.mark.case(52)
@pytest.mark.parametrize("value_bytes", [2_000, 2 << 20], ids=["small rows", "large rows"])
def test_a_state_on_a_full_disk_continues_when_there_is_room(disk: SmallDisk, value_bytes: int) -> None:
    store = StateStore.create(disk.path, MAP_BYTES)
    with store.write() as tables:
        tables.put(Table.CHANGES, b"first", b"row")
    store.checkpoint(1)
    disk.fill(but_bytes=value_bytes // 2)

    def write(number: int) -> None:
        with store.write() as tables:
            tables.put(Table.CHANGES, b"%d" % number, bytes(value_bytes))

    error = refused(write)
    assert is_full(error), error
    assert store.failure is None
    with store.read() as tables:
        kept = list(tables.scan(Table.CHANGES))
        assert (b"first", b"row") in kept
    disk.free()
    with store.write() as tables:
        tables.put(Table.CHANGES, b"last", bytes(value_bytes))
    store.checkpoint(2)
    store.close(clean=True)
    again = StateStore.open(disk.path)
    with again.read() as tables:
        assert list(tables.scan(Table.CHANGES)) == sorted([*kept, (b"last", bytes(value_bytes))])
    again.close(clean=False)


@pytest.mark.case(51)
def test_a_state_on_a_full_disk_can_be_opened_and_read(disk: SmallDisk) -> None:
    store = StateStore.create(disk.path, MAP_BYTES)
    with store.write() as tables:
        tables.put(Table.CHANGES, b"first", b"row")
    store.checkpoint(1)
    store.close(clean=True)
    disk.fill()
    for _ in range(3):  # the first start follows a clean stop, and the others don't
        store = StateStore.open(disk.path)
        with store.read() as tables:
            assert list(tables.scan(Table.CHANGES)) == [(b"first", b"row")]
        store.close(clean=False)


@pytest.mark.case(51)
def test_a_log_on_a_full_disk_takes_the_small_writes_of_a_start(disk: SmallDisk) -> None:
    log = new_log(disk.path / "log")
    posted: SimpleQueue[Callable[[], None]] = SimpleQueue()
    writer = LogWriter(log, posted.put, clock_ns=time.monotonic_ns)
    told: list[BaseException | None] = []
    for term in range(1, 11):
        writer.append(HardState(term, 1, 0), [entry(term, term=term)], told.append)
        posted.get(timeout=10)()
        disk.fill()
    assert told == [None] * 10
    writer.close()
    log.close()


@pytest.mark.slow
@pytest.mark.case(51)
def test_a_log_on_a_full_disk_is_cut_at_both_ends(disk: SmallDisk) -> None:
    log = new_log(disk.path / "log")
    entries = [entry(index, data=bytes(300)) for index in range(1, 3_001)]
    for start in range(0, len(entries), 20):
        log.require_room(payload_bytes(entries[start : start + 20]))
        put(log, entries[start : start + 20], HardState(1, 1, 0))
    disk.fill()
    successor = [entry(2_001, term=2, data=b"")]
    log.require_room(payload_bytes(successor))
    put(log, successor, HardState(2, 2, 2_000))
    while (write := log.compact(1_999, COMPACTION_SLICE_ENTRIES)) is not None:
        log.publish(write)
    log.close()
    log = reopen(disk.path / "log")
    assert content(log) == (HardState(2, 2, 2_000), 2_000, [entries[1_999], *successor])
    log.close()
