"""Switching from one generation of the state to the next in a running store: readers, writers, checkpoints,
directories.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import lmdb
import pytest

from raftstate.errors import (
    ClosedError,
    DataLossError,
    FailedPreconditionError,
    InvariantError,
    StorageError,
)
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.verify import check_state
from raftstate.server.node.applied import AppliedState
from raftstate.server.storage.files import disk_failure, durable_write
from raftstate.server.storage.state import checkpoint as checkpoint_module
from raftstate.server.storage.state import generation as generation_module
from raftstate.server.storage.state.checkpoint import CheckpointRecord
from raftstate.server.storage.state.generation import Generation, current_generation, new_generation
from raftstate.server.storage.state.open_generation import OpenGeneration
from raftstate.server.storage.state.snapshot import PreparedGeneration
from raftstate.server.storage.state.state import StateStore
from tests.server.machine.program import PROGRAM
from tests.server.machine.rig import batch, entry, put
from tests.server.storage.page_walk import pages_seen
from tests.server.storage.snapshot_helpers import (
    MAP_BYTES,
    apply_all,
    blank_state,
    meta_of,
    names,
    new_state,
    prepare,
    replace,
    snapshot_of,
)
from tests.server.storage.state_model import Workload, rows_in

INDEX = len(PROGRAM)


def reopen(store: StateStore, *, clean: bool = False) -> StateStore:
    store.close(clean=clean)
    return StateStore.open(store.path.parent)


# -- after an adoption


@pytest.mark.case(44)
@pytest.mark.parametrize("piece_bytes", [1, 7, 4096, 1 << 20])
def test_a_node_that_adopts_a_snapshot_holds_the_rows_of_its_sender(
    sender: StateStore, tmp_path: Path, piece_bytes: int
) -> None:
    joiner, expected = blank_state(tmp_path / "joiner"), rows_in(sender)
    prepared = prepare(joiner, snapshot_of(sender), piece_bytes)
    replace(joiner, prepared)
    assert rows_in(joiner) == expected
    assert (joiner.durable_applied_index, joiner.dirtied_bytes) == (INDEX, 0)
    joiner = reopen(joiner, clean=True)
    with joiner.read() as tables:
        machine = Machine(tables)
    assert (machine.applied_index, AppliedState.of(machine).is_blank) == (INDEX, False)
    assert (machine.session_count, machine.lease_count, len(machine.members)) == (1, 1, 3)
    assert rows_in(joiner) == expected
    joiner.close(clean=True)


def test_the_store_continues_in_the_adopted_generation(sender: StateStore, lagging: StateStore) -> None:
    replace(lagging, prepare(lagging, snapshot_of(sender)))
    assert lagging.path.name == "state-2"
    assert names(lagging) == {"CURRENT", "state-2"}
    assert lagging.size_bytes() == (lagging.path / "data.mdb").stat().st_size
    apply_all(lagging, [entry(INDEX + 1, batch(put(1, b"later")), term=3)])
    assert (lagging.durable_applied_index, lagging.dirtied_bytes) == (INDEX + 1, 0)
    expected = rows_in(lagging)
    with lagging.write() as tables:
        tables.put(Table.HOT, b"lost", b"with the next crash")
    assert lagging.dirtied_bytes > 0
    again = reopen(lagging)
    assert (rows_in(again), again.durable_applied_index) == (expected, INDEX + 1)
    again.close(clean=False)


def test_a_generation_that_was_built_on_a_thread_that_has_ended_takes_writes(
    sender: StateStore, lagging: StateStore
) -> None:
    prepared: list[PreparedGeneration] = []
    snapshot = snapshot_of(sender)
    thread = threading.Thread(target=lambda: prepared.append(prepare(lagging, snapshot)))
    thread.start()
    thread.join()
    replace(lagging, prepared[0])
    apply_all(lagging, [entry(INDEX + 1, batch(put(1, b"later")), term=3)])
    assert lagging.failure is None
    assert lagging.durable_applied_index == INDEX + 1


def test_generations_can_be_replaced_again_and_again(sender: StateStore, lagging: StateStore) -> None:
    for number in range(2, 6):
        replace(lagging, prepare(lagging, snapshot_of(sender)))
        assert (lagging.path.name, names(lagging)) == (f"state-{number}", {"CURRENT", f"state-{number}"})
    assert rows_in(lagging) == rows_in(sender)


def test_a_prepared_generation_can_be_brought_up_to_date_before_it_is_adopted(
    sender: StateStore, lagging: StateStore
) -> None:
    prepared = prepare(lagging, snapshot_of(sender))
    with prepared.opened.read() as committed:
        machine = Machine(committed)
    with prepared.opened.write() as tables:
        machine.apply(tables, [entry(INDEX + 1, batch(put(1, b"later")), term=3)])
    prepared.opened.checkpoint(INDEX + 1)
    replace(lagging, prepared)
    assert lagging.durable_applied_index == INDEX + 1
    with lagging.read() as tables:
        assert check_state(tables).applied_index == INDEX + 1


@pytest.mark.case(77)
def test_no_page_of_the_adopted_checkpoint_is_written_to_before_the_next_one(
    sender: StateStore, lagging: StateStore
) -> None:
    replace(lagging, prepare(lagging, snapshot_of(sender)))
    data_file = lagging.path / "data.mdb"

    def pages() -> dict[int, bytes]:
        data = data_file.read_bytes()
        return {page: data[page * 4096 : (page + 1) * 4096] for page in protected}

    record = CheckpointRecord.read(lagging.path / "checkpoint")
    protected = pages_seen(data_file.read_bytes(), record.meta)
    before = pages()
    workload = Workload(Random(3))
    workload.revision = 1 << 40
    for _ in range(60):
        with lagging.write() as tables:
            workload.transaction(tables)
    assert pages() == before


def test_a_new_generation_keeps_the_present_size_of_the_map(sender: StateStore, tmp_path: Path) -> None:
    new_state(tmp_path / "grown", PROGRAM[:1]).close(clean=True)
    grown = StateStore.open(tmp_path / "grown", map_bytes=2 * MAP_BYTES)
    replace(grown, prepare(grown, snapshot_of(sender)))
    grown = reopen(grown)
    assert grown._opened.map_bytes == 2 * MAP_BYTES
    grown.close(clean=False)


# -- readers


def test_a_reader_of_the_old_generation_can_finish_and_then_its_directory_is_removed(
    sender: StateStore, lagging: StateStore
) -> None:
    expected, old = rows_in(lagging), lagging.path
    readers = [lagging.read(), lagging.read()]
    replace(lagging, prepare(lagging, snapshot_of(sender)))
    assert rows_in(lagging) == rows_in(sender)
    for tables in readers:
        assert old.exists()
        with tables:
            assert {table: dict(tables.scan(table)) for table in Table} == expected
    assert not old.exists()


def test_the_last_reader_passes_the_removal_of_the_old_generation_to_the_executor(
    sender: StateStore, lagging: StateStore
) -> None:
    old, jobs = lagging.path, list[Callable[[], None]]()
    prepared = prepare(lagging, snapshot_of(sender))
    lagging.make_current(prepared)
    reader = lagging.read()
    lagging.adopt(prepared, jobs.append)
    assert jobs == []
    with reader:
        pass
    assert (len(jobs), old.exists()) == (1, True)
    with reader:  # ending a reader twice has no effect
        pass
    [job] = jobs
    job()
    assert not old.exists()


def test_a_close_removes_the_old_generation_if_the_executor_has_shut_down(
    sender: StateStore, lagging: StateStore
) -> None:
    def shut_down(job: Callable[[], None]) -> None:
        raise RuntimeError("cannot schedule new futures after shutdown")

    old = lagging.path
    prepared = prepare(lagging, snapshot_of(sender))
    lagging.make_current(prepared)
    with lagging.read():
        lagging.adopt(prepared, shut_down)
    assert old.exists()
    lagging.close(clean=True)
    assert not old.exists()
    StateStore.open(lagging.path.parent).close(clean=True)


@pytest.mark.gate
def test_readers_on_threads_never_meet_a_closed_environment(sender: StateStore, lagging: StateStore) -> None:
    """Readers begin and end while generations are replaced, and each of them sees exactly one generation."""
    stop, found, errors = threading.Event(), set[int](), list[BaseException]()
    seen = threading.Barrier(5)

    def read() -> None:
        try:
            seen.wait()
            while not stop.is_set():
                with lagging.read() as tables:
                    first = read_meta(tables).applied_index
                    found.add(first)
                    assert sum(1 for _ in tables.scan(Table.INDEX)) == tables.count(Table.INDEX)
                    assert read_meta(tables).applied_index == first
        except BaseException as error:
            errors.append(error)
            raise

    threads = [threading.Thread(target=read) for _ in range(4)]
    for thread in threads:
        thread.start()
    seen.wait()
    snapshots = [snapshot_of(sender), snapshot_of(lagging)]
    try:
        for number in range(12):
            replace(lagging, prepare(lagging, snapshots[number % 2]))
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert errors == []
    assert found == {3, INDEX}
    assert names(lagging) == {"CURRENT", "state-13"}


# -- the order of the steps


def test_an_adoption_does_not_wait_and_is_refused_during_a_transaction_or_a_checkpoint(
    sender: StateStore, lagging: StateStore
) -> None:
    prepared = prepare(lagging, snapshot_of(sender))
    with pytest.raises(InvariantError, match="is adopted, and was not made current"):
        lagging.adopt(prepared)
    lagging.make_current(prepared)
    with lagging.write() as tables:
        tables.put(Table.HOT, b"a", b"1")
        with pytest.raises(InvariantError, match="within a transaction or a checkpoint"):
            lagging.adopt(prepared)
    checkpoint = lagging.begin_checkpoint(3)
    with pytest.raises(InvariantError, match="within a transaction or a checkpoint"):
        lagging.adopt(prepared)
    checkpoint.sync()
    checkpoint.finish()
    lagging.adopt(prepared)
    with pytest.raises(InvariantError, match="finished twice"):
        checkpoint.finish()
    assert lagging.durable_applied_index == INDEX
    with pytest.raises(InvariantError, match="is adopted, and was not made current"):
        lagging.adopt(prepared)


def test_a_generation_becomes_current_only_once_and_one_generation_at_a_time(
    sender: StateStore, lagging: StateStore
) -> None:
    snapshot = snapshot_of(sender)
    first, second = prepare(lagging, snapshot), prepare(lagging, snapshot)
    lagging.make_current(first)
    for prepared in (first, second):
        with pytest.raises(InvariantError, match="can't become the current generation"):
            lagging.make_current(prepared)
    with pytest.raises(InvariantError, match="is discarded, but CURRENT may name it"):
        first.discard()
    lagging.adopt(first)
    second.discard()
    second.discard()
    with pytest.raises(InvariantError, match="can't become the current generation"):
        lagging.make_current(second)
    assert names(lagging) == {"CURRENT", "state-2"}


@pytest.mark.case(64)
def test_a_generation_can_wait_until_the_previous_one_is_adopted(
    sender: StateStore, lagging: StateStore
) -> None:
    first, second = (prepare(lagging, snapshot_of(sender)) for _ in range(2))
    lagging.make_current(first)
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(lagging.make_current, second, wait_s=30.0)
        assert not waiting.done()
        lagging.adopt(first)
        waiting.result(30)
    lagging.adopt(second)
    assert lagging.path == second.path


def test_a_generation_that_was_made_to_replace_another_state_is_refused(
    sender: StateStore, lagging: StateStore
) -> None:
    before = lagging.path
    replace(lagging, prepare(lagging, snapshot_of(sender)))
    late = prepare(lagging, snapshot_of(sender))
    with pytest.raises(FailedPreconditionError, match="was made in place of"):
        lagging.make_current(late, instead_of=before)
    assert not late.is_offered
    late.discard()


def test_the_note_that_a_state_is_not_trusted_is_removed_with_the_state(
    sender: StateStore, lagging: StateStore
) -> None:
    assert lagging.distrusted() == ""
    lagging.distrust("a row is damaged")
    again = reopen(lagging)
    assert again.distrusted() == "a row is damaged"
    replace(again, prepare(again, snapshot_of(sender)))
    assert again.distrusted() == ""
    last = reopen(again)
    assert last.distrusted() == ""
    last.close(clean=False)


def test_while_two_generations_are_valid_only_what_both_hold_counts_as_durable(
    sender: StateStore, lagging: StateStore
) -> None:
    """A start would open the other generation, so the log must not be cut further than that one has
    applied."""
    behind = prepare(lagging, snapshot_of(lagging))
    apply_all(lagging, PROGRAM[3:8])
    assert lagging.durable_applied_index == 8
    lagging.make_current(behind)
    assert lagging.durable_applied_index == 3
    apply_all(lagging, PROGRAM[8:9])
    assert lagging.durable_applied_index == 3
    lagging.adopt(behind)
    assert lagging.durable_applied_index == 3
    ahead = prepare(lagging, snapshot_of(sender))
    lagging.make_current(ahead)
    assert lagging.durable_applied_index == 3
    lagging.adopt(ahead)
    assert lagging.durable_applied_index == INDEX


def test_a_failed_checkpoint_still_counts_as_in_progress(
    sender: StateStore, lagging: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(environment: lmdb.Environment) -> None:
        raise lmdb.DiskError("mdb_env_sync: Input/output error")

    prepared = prepare(lagging, snapshot_of(sender))
    lagging.make_current(prepared)
    monkeypatch.setattr(checkpoint_module, "sync_data", failing)
    checkpoint = lagging.begin_checkpoint(3)
    with pytest.raises(StorageError):
        checkpoint.sync()
    assert lagging.failure is not None
    with pytest.raises(InvariantError, match="within a transaction or a checkpoint"):
        lagging.adopt(prepared)


def test_a_clean_stop_between_make_current_and_adopt_is_refused(
    sender: StateStore, lagging: StateStore
) -> None:
    prepared = prepare(lagging, snapshot_of(sender))
    lagging.make_current(prepared)
    with pytest.raises(InvariantError, match="a clean stop needs"):
        lagging.close(clean=True)
    again = reopen(lagging)
    assert (rows_in(again), again.path.name) == (rows_in(sender), "state-2")
    again.close(clean=False)


def test_a_store_that_is_closed_after_a_replacement_refuses_all_calls(
    sender: StateStore, lagging: StateStore
) -> None:
    replace(lagging, prepare(lagging, snapshot_of(sender)))
    lagging.close(clean=True)
    for use in (lagging.read, lagging.write, lagging.clear_dead_readers, lambda: lagging.begin_checkpoint(1)):
        with pytest.raises(ClosedError, match="is closed"):
            use()


# -- directories


def test_a_new_generation_gets_a_number_above_all_existing_directories(lagging: StateStore) -> None:
    data_directory = lagging.path.parent
    (data_directory / "state-7").mkdir()
    assert new_generation(data_directory) == Generation(data_directory, 8)
    builder = lagging.build()
    assert builder.path.name == "state-9"
    builder.discard()
    assert names(lagging) == {"CURRENT", "state-1", "state-7", "state-8"}


def test_two_generations_that_are_made_at_once_get_different_numbers(
    lagging: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_directory, make = lagging.path.parent, Generation.make_directory

    def too_late(generation: Generation) -> None:
        if generation.number == 2:
            Generation(data_directory, 2).path.mkdir()
        make(generation)

    monkeypatch.setattr(Generation, "make_directory", too_late)
    assert new_generation(data_directory).number == 3


def test_a_start_removes_unfinished_generations_and_snapshots(
    sender: StateStore, lagging: StateStore
) -> None:
    snapshot = snapshot_of(sender)
    builder = lagging.build()
    builder.feed(snapshot[: len(snapshot) // 2])
    prepare(lagging, snapshot)
    data_directory = lagging.path.parent
    (data_directory / "state-9").mkdir()
    (data_directory / "snapshot-17").write_bytes(b"half of one")
    (data_directory / "snapshots").mkdir()
    again = reopen(lagging, clean=True)
    assert names(again) == {"CURRENT", "state-1", "snapshots"}
    again.close(clean=True)
    builder.discard()


@pytest.mark.case(52)
def test_current_is_written_once_the_disk_has_room(
    sender: StateStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log's thread repeats the same call until it succeeds."""
    store = blank_state(tmp_path / "full")
    prepared = prepare(store, snapshot_of(sender))
    write = durable_write
    tries: list[Path] = []

    def full_at_first(path: Path, content: bytes) -> None:
        tries.append(path)
        if len(tries) < 3:
            raise disk_failure("writing a file", path, OSError(errno.ENOSPC, "No space left on device"))
        write(path, content)

    monkeypatch.setattr(generation_module, "durable_write", full_at_first)
    for _ in range(2):
        with pytest.raises(StorageError, match="the disk is full"):
            store.make_current(prepared, wait_s=10)
        assert not store.is_settled
    store.make_current(prepared, wait_s=10)
    with pytest.raises(InvariantError, match="can't become the current generation"):
        store.make_current(prepared)
    store.adopt(prepared)
    assert meta_of(store).index == INDEX
    store.close(clean=True)
    reopened = StateStore.open(tmp_path / "full")
    assert meta_of(reopened).index == INDEX
    reopened.close(clean=False)


@pytest.mark.parametrize("ask", [StateStore.space, StateStore.readers, StateStore.clear_dead_readers])
def test_a_question_during_an_adoption_is_answered_by_the_new_generation(
    sender: StateStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ask: Callable[[StateStore], object]
) -> None:
    store = blank_state(tmp_path / "asked")
    prepared = prepare(store, snapshot_of(sender))
    store.make_current(prepared)
    plain = getattr(OpenGeneration, ask.__name__)

    def after_adoption(opened: OpenGeneration) -> object:
        if not store.is_settled:
            store.adopt(prepared)
        return plain(opened)

    monkeypatch.setattr(OpenGeneration, ask.__name__, after_adoption)
    ask(store)
    assert store.is_settled
    store.close(clean=False)
    with pytest.raises((ClosedError, StorageError)):
        ask(store)


@pytest.mark.parametrize("content", [b"stcte-1\n", b"state-3\n"])
def test_the_error_about_a_damaged_current_file_names_the_existing_states(
    tmp_path: Path, content: bytes
) -> None:
    (tmp_path / "state-1").mkdir()
    (tmp_path / "state-1" / "data.mdb").touch()
    (tmp_path / "CURRENT").write_bytes(content)
    with pytest.raises(DataLossError, match="the states that exist are: state-1; write that name into it"):
        current_generation(tmp_path)
    (tmp_path / "state-2").mkdir()
    (tmp_path / "state-2" / "data.mdb").touch()
    with pytest.raises(DataLossError, match=r"state-1, state-2$"):
        current_generation(tmp_path)
