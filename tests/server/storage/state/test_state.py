"""The tables with LMDB: what transactions read, write and refuse, and how disk failures are reported."""

from __future__ import annotations

import errno
import subprocess
import sys
from pathlib import Path
from random import Random

import lmdb
import pytest

from raftstate.errors import ClosedError, InvariantError, ResourceExhaustedError, StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.space import FileSystem
from raftstate.server.storage.state import open_generation
from raftstate.server.storage.state.start import MAX_READERS
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.transactions import lmdb_failure
from tests.server.storage.state_model import Workload, empty_model, lmdb_error, rows_in
from tests.server.storage.state_regions import wipe_reader_table

LETTERS = [(letter, letter.upper()) for letter in (b"a", b"b", b"c", b"d")]


def test_transaction_reads_what_it_wrote_and_others_read_it_after_its_commit(state: StateStore) -> None:
    with state.write() as tables:
        tables.put_many(Table.INDEX, LETTERS)
        tables.put(Table.HOT, b"a", b"1")
        assert (tables.get(Table.INDEX, b"a"), tables.get(Table.HOT, b"a")) == (b"A", b"1")
        assert (tables.count(Table.INDEX), tables.get(Table.CHANGES, b"a")) == (4, None)
        assert rows_in(state) == empty_model()
    assert rows_in(state) == empty_model() | {Table.INDEX: dict(LETTERS), Table.HOT: {b"a": b"1"}}


def test_a_transaction_whose_body_raises_changes_nothing(state: StateStore) -> None:
    def fail() -> None:
        with state.write() as tables:
            tables.put_many(Table.INDEX, LETTERS)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert rows_in(state) == empty_model()
    assert state.dirtied_bytes == 0


def test_a_read_keeps_the_state_of_the_commit_that_it_began_with(state: StateStore) -> None:
    with state.read() as tables:
        with state.write() as later:
            later.put(Table.HOT, b"a", b"1")
        assert (tables.get(Table.HOT, b"a"), list(tables.scan(Table.HOT)), tables.count(Table.HOT)) == (
            None,
            [],
            0,
        )


@pytest.mark.parametrize(
    ("start", "end", "found"),
    [
        (b"", None, b"abcd"),
        (b"b", None, b"bcd"),
        (b"aa", b"cc", b"bc"),
        (b"b", b"d", b"bc"),
        (b"b", b"b", b""),
        (b"", b"a", b""),
        (b"c", b"b", b""),
        (b"e", None, b""),
        (b"", b"z", b"abcd"),
    ],
)
def test_scan_yields_the_half_open_range_in_order(
    state: StateStore, start: bytes, end: bytes | None, found: bytes
) -> None:
    with state.write() as tables:
        tables.put_many(Table.INDEX, LETTERS)
        tables.put(Table.HOT, b"b", b"another table's")
        expected = [(bytes([letter]), bytes([letter]).upper()) for letter in found]
        assert list(tables.scan(Table.INDEX, start, end)) == expected


def test_scan_of_an_empty_table_yields_nothing(state: StateStore) -> None:
    with state.read() as tables:
        assert list(tables.scan(Table.CHANGES)) == []


def test_transaction_that_changes_nothing_dirties_nothing(state: StateStore) -> None:
    with state.write() as tables:
        tables.put_many(Table.CHANGES, [], append=True)
        tables.put_many(Table.INDEX, [])
        tables.delete(Table.INDEX, b"a")
    assert state.dirtied_bytes == 0
    state.close(clean=True)


def test_delete_says_whether_the_row_was_there(state: StateStore) -> None:
    with state.write() as tables:
        tables.put(Table.INDEX, b"a", b"1")
        assert (tables.delete(Table.INDEX, b"a"), tables.delete(Table.INDEX, b"a")) == (True, False)


def test_put_many_replaces_and_append_refuses_to(state: StateStore) -> None:
    with state.write() as tables:
        tables.put_many(Table.CHANGES, LETTERS[:2], append=True)
        tables.put_many(Table.CHANGES, LETTERS[2:], append=True)
        tables.put_many(Table.CHANGES, [(b"a", b"new"), (b"e", b"E")])
    with pytest.raises(InvariantError, match="rows appended to CHANGES"), state.write() as tables:
        tables.put_many(Table.CHANGES, [(b"d", b"again"), (b"f", b"F")], append=True)
    assert rows_in(state)[Table.CHANGES] == dict(LETTERS) | {b"a": b"new", b"e": b"E"}


def test_random_transactions_leave_the_same_rows_as_in_a_dict(state: StateStore) -> None:
    workload = Workload(Random(1))
    for index in range(1, 80):
        with state.write() as tables:
            workload.transaction(tables)
        if index % 7 == 0:
            state.checkpoint(index)
    assert rows_in(state) == workload.model


@pytest.mark.gate
def test_estimate_of_dirtied_bytes_is_never_below_what_a_commit_writes(state: StateStore) -> None:
    workload, data_file = Workload(Random(2)), state.path / "data.mdb"
    estimated = written = 0
    before = data_file.read_bytes()
    for _ in range(150):
        estimate_before = state._opened._written_bytes
        with state.write() as tables:
            workload.transaction(tables)
        after = data_file.read_bytes()
        estimate = state._opened._written_bytes - estimate_before
        pages = range(0, len(after), 4096)
        changed = sum(4096 for page in pages if before[page : page + 4096] != after[page : page + 4096])
        assert estimate >= changed
        estimated, written, before = estimated + estimate, written + changed, after
    assert estimated < 3 * written


def test_a_read_that_has_ended_keeps_no_reader_slot(state: StateStore) -> None:
    """The traceback of an error may keep its objects."""
    kept = []
    for _ in range(600):
        with state.read() as tables:
            kept.append(tables)
    with pytest.raises(StorageError, match="has ended"):
        kept[0].get(Table.HOT, b"missing")


@pytest.mark.case(58)
def test_running_out_of_reader_slots_fails_that_read_alone(state: StateStore) -> None:
    readers = [state.read() for _ in range(MAX_READERS - 1)]  # one slot is the checkpoint's
    with pytest.raises(ResourceExhaustedError, match="no reader slot is free"):
        state.read()
    assert state.failure is None
    with state.write() as tables:
        tables.put(Table.HOT, b"a", b"1")
    with readers.pop():
        pass
    assert rows_in(state)[Table.HOT] == {b"a": b"1"}
    for reader in readers:
        with reader:
            pass


def test_the_same_pid_in_another_pid_namespace_is_named_as_the_cause(tmp_path: Path) -> None:
    error = lmdb_error(lmdb.Error, "mdb_txn_begin: Resource temporarily unavailable", errno.EAGAIN)
    failure = lmdb_failure("beginning to read", tmp_path, error)
    assert isinstance(failure, StorageError)
    assert "a process with this pid in another pid namespace" in failure.message


@pytest.mark.gate
@pytest.mark.case(57)
def test_overwriting_with_checkpoints_keeps_the_file_bounded(state: StateStore) -> None:
    for index in range(1, 200):
        with state.write() as tables:
            tables.put(Table.HOT, b"row", bytes(50_000))
        state.checkpoint(index)
    assert state.size_bytes() < 40 * 50_000


def test_only_one_writing_transaction_at_a_time(state: StateStore) -> None:
    with state.write(), pytest.raises(InvariantError, match="while another one is open"):
        state.write()
    with state.write() as tables:
        tables.put(Table.HOT, b"a", b"1")


def test_a_closed_store_refuses_all_calls(state: StateStore) -> None:
    state.close(clean=True)
    for use in (state.read, state.write, state.clear_dead_readers, lambda: state.begin_checkpoint(1)):
        with pytest.raises(ClosedError, match="is closed"):
            use()


def test_clean_stop_without_a_last_checkpoint_is_refused(state: StateStore) -> None:
    with state.write() as tables:
        tables.put(Table.HOT, b"a", b"1")
    with pytest.raises(InvariantError, match="a clean stop needs a last checkpoint"):
        state.close(clean=True)
    state.checkpoint(1)
    state.close(clean=True)


class FailingTransaction:
    """A transaction that LMDB can't commit."""

    def __init__(self, error: lmdb.Error) -> None:
        self.error = error

    def commit(self) -> None:
        raise self.error

    def abort(self) -> None:
        pass


@pytest.mark.case(54)
@pytest.mark.parametrize(
    "error",
    [
        lmdb_error(lmdb.Error, "mdb_txn_commit: Input/output error", errno.EIO),
        lmdb_error(lmdb.PanicError, "mdb_txn_commit: MDB_PANIC: Update of meta page failed", -30795),
    ],
)
def test_failed_commit_stops_the_state_with_a_clear_message(state: StateStore, error: lmdb.Error) -> None:
    with pytest.raises(StorageError, match=f"committing.*{error}; "):
        state._opened._commit(FailingTransaction(error), 4096)  # type: ignore[arg-type]
    with pytest.raises(StorageError, match=f"takes no writes until the node is started again.*{error}"):
        state.write()
    assert rows_in(state) == empty_model(), "reads must go on"


@pytest.mark.case(52)
@pytest.mark.parametrize(
    ("error", "free_bytes"),
    [
        (lmdb_error(lmdb.DiskError, "mdb_txn_commit: No space left on device", errno.ENOSPC), 1 << 40),
        (lmdb_error(lmdb.Error, "mdb_txn_commit: Input/output error", errno.EIO), 4095),
    ],
)
def test_full_disk_fails_the_commit_and_not_the_state(
    state: StateStore, error: lmdb.Error, free_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_generation, "file_system", lambda _path: FileSystem(1 << 40, free_bytes))
    with pytest.raises(StorageError, match="the disk is full: free or add space"):
        state._opened._commit(FailingTransaction(error), 4096)  # type: ignore[arg-type]
    assert (state.failure, state.dirtied_bytes) == (None, 0)
    with state.write() as tables:
        tables.put(Table.HOT, b"a", b"1")


@pytest.mark.case(77)
def test_a_wiped_reader_table_stops_the_state_before_the_checkpoint_is_overwritten(
    state: StateStore, tmp_path: Path
) -> None:
    with state.write() as tables:
        tables.put(Table.HOT, b"a", b"1")
    state.checkpoint(1)
    with state.write() as tables:
        tables.put(Table.HOT, b"a", b"2")
    checkpoint = state.begin_checkpoint(2)
    wipe_reader_table(state)
    with pytest.raises(StorageError, match=r"another program opened lock\.mdb"):
        checkpoint.sync()
    with pytest.raises(StorageError, match=r"another program opened lock\.mdb"):
        state.write()
    state.close(clean=False)
    again = StateStore.open(tmp_path)
    assert (rows_in(again)[Table.HOT], again.durable_applied_index) == ({b"a": b"1"}, 1)
    again.close(clean=False)


WIPED_WITHIN_A_TRANSACTION = """
import os, sys
from pathlib import Path
from raftstate.errors import StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.state.state import StateStore
from tests.server.storage.state_regions import wipe_reader_table

store = StateStore.create(Path(sys.argv[1]), 1 << 28)
data_file = store.path / "data.mdb"
before = data_file.read_bytes()
try:
    with store.write() as tables:
        tables.put(Table.HOT, b"a", b"1")
        wipe_reader_table(store)
except StorageError as error:
    print(error, data_file.read_bytes() == before, flush=True)
os._exit(0)
"""


@pytest.mark.gate
@pytest.mark.case(77)
def test_a_reader_table_that_is_wiped_within_a_transaction_prevents_its_commit(tmp_path: Path) -> None:
    # This runs in a process of its own. The wipe also clears LMDB's write lock while a thread holds it, and
    # then the C library can't walk that thread's list of locks again.
    command = [sys.executable, "-c", WIPED_WITHIN_A_TRANSACTION, str(tmp_path / "node")]
    (tmp_path / "node").mkdir()
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "another program opened lock.mdb" in done.stdout
    assert done.stdout.rstrip().endswith("True")


def test_a_state_with_a_full_map_continues_after_a_start_with_a_larger_one(tmp_path: Path) -> None:
    store = StateStore.create(tmp_path, map_bytes=1 << 20)

    def fill(rows: int) -> None:
        with store.write() as tables:
            for number in range(rows):
                tables.put(Table.HOT, b"%08d" % number, b"x" * 1000)

    fill(10)
    with pytest.raises(StorageError, match="map"):
        fill(2_000)
    store.close(clean=False)
    store = StateStore.open(tmp_path, map_bytes=1 << 24)
    fill(2_000)
    with store.read() as tables:
        assert tables.count(Table.HOT) == 2_000
    store.close(clean=False)
