"""Snapshots are written whole, and a generation is built only from a sound one."""

from __future__ import annotations

import errno
import sys
from pathlib import Path

import lmdb
import msgspec
import pytest

from raftstate.errors import (
    DataLossError,
    FailedPreconditionError,
    InvariantError,
    StorageError,
    WrongClusterError,
)
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.storage.state import checkpoint as checkpoint_module
from raftstate.server.storage.state import snapshot as snapshot_module
from raftstate.server.storage.state import snapshot_format
from raftstate.server.storage.state.snapshot import write_snapshot
from raftstate.server.storage.state.snapshot_format import SnapshotMeta
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.whole_state import Work, content_of
from tests.server.machine.program import PROGRAM
from tests.server.machine.rig import CLUSTER, batch, entry, put
from tests.server.storage.snapshot_helpers import (
    apply_all,
    meta_of,
    names,
    new_state,
    no_pause,
    prepare,
    replace,
    snapshot_of,
)
from tests.server.storage.state_model import rows_in

INDEX = len(PROGRAM)


# -- the snapshot's file


def test_a_snapshot_has_the_state_of_its_transaction_despite_later_writes(
    lagging: StateStore, tmp_path: Path
) -> None:
    expected = rows_in(lagging)
    meta = meta_of(lagging)
    writes = iter(PROGRAM[3:])

    def write() -> None:
        for later in writes:
            apply_all(lagging, [later])

    with lagging.read() as tables:
        write_snapshot(tables, meta, tmp_path / "snapshot", Work(write))
    assert rows_in(lagging) != expected
    prepared = prepare(lagging, (tmp_path / "snapshot").read_bytes())
    with prepared.opened.read() as tables:
        assert {table: dict(tables.scan(table)) for table in Table} == expected
    prepared.discard()


@pytest.mark.gate
def test_writing_a_snapshot_pauses_after_each_block(tmp_path: Path) -> None:
    large = new_state(tmp_path / "large", [])
    apply_all(large, [entry(n, batch(put(1, b"k%d" % n, b"v" * 900_000))) for n in range(1, 20)])
    pauses: list[int] = []
    meta = meta_of(large)
    with large.read() as tables:
        write_snapshot(tables, meta, tmp_path / "snapshot", Work(lambda: pauses.append(1)))
    while_reading_ahead = 4 if sys.platform == "linux" else 0
    assert len(pauses) == while_reading_ahead + 19 + 4, "the head, each change, INDEX, HOT, and the end"
    large.close(clean=False)


def test_a_table_with_fewer_rows_than_its_count_makes_no_snapshot(
    lagging: StateStore, tmp_path: Path
) -> None:
    class Damaged:
        def __init__(self, tables: ReadTables) -> None:
            self.get, self.scan, self.read_ahead = tables.get, tables.scan, tables.read_ahead
            self.stored_bytes = tables.stored_bytes
            self._tables = tables

        def count(self, table: Table) -> int:
            return self._tables.count(table) + (table is Table.INDEX)

    meta = meta_of(lagging)
    with lagging.read() as tables, pytest.raises(DataLossError, match="a page of its tree is damaged"):
        write_snapshot(Damaged(tables), meta, tmp_path / "snapshot", Work())
    assert not (tmp_path / "snapshot").exists()


def test_the_size_of_the_content_is_known_before_it_is_read(lagging: StateStore) -> None:
    with lagging.read() as tables:
        rows, stored_bytes = content_of(tables)
        assert rows == sum(len(of_table) for of_table in rows_in(lagging).values())
        raw_bytes = sum(len(key) + len(row) for table in Table for key, row in tables.scan(table))
    assert raw_bytes <= stored_bytes <= 4 * raw_bytes + 5 * 4096


def test_the_meta_of_a_snapshot_is_read_unchanged(lagging: StateStore) -> None:
    builder = lagging.build()
    builder.feed(snapshot_of(lagging))
    assert builder.meta == meta_of(lagging)
    assert isinstance(builder.meta, SnapshotMeta)
    builder.discard()


# -- refusals


def refused(store: StateStore, snapshot: bytes) -> None:
    """Try to build a generation from a snapshot, and check that the directory is unchanged even after an
    error."""
    before = names(store)
    try:
        prepare(store, snapshot)
    finally:
        assert names(store) == before


@pytest.mark.case(82)
@pytest.mark.parametrize("table", [Table.INDEX, Table.CHANGES, Table.MILESTONES])
def test_a_snapshot_of_a_state_that_has_lost_a_row_is_refused(
    sender: StateStore, lagging: StateStore, table: Table
) -> None:
    with sender.read() as tables:
        key = [key for key, _ in tables.scan(table)][-2 if table is Table.CHANGES else 0]
    with sender.write() as tables:
        assert tables.delete(table, key)
    expected = {
        Table.INDEX: "keys have vanished",
        Table.CHANGES: "no change was found|there is no such change|which is missing",
        Table.MILESTONES: "has lost its milestone",
    }
    with pytest.raises(DataLossError, match=expected[table]):
        refused(lagging, snapshot_of(sender))
    assert rows_in(lagging)[Table.HOT] != {}


@pytest.mark.case(42)
@pytest.mark.case(56)
def test_a_snapshot_with_a_damaged_row_is_refused(sender: StateStore, lagging: StateStore) -> None:
    with sender.write() as tables:
        key, row = next(iter(tables.scan(Table.CHANGES)))
        tables.put(Table.CHANGES, key, row[:-1] + bytes((row[-1] ^ 1,)))
    with pytest.raises(DataLossError, match=rf"row {key.hex()} of table CHANGES is damaged"):
        refused(lagging, snapshot_of(sender))


@pytest.mark.case(42)
@pytest.mark.parametrize("at", range(0, 100, 7))
def test_a_damaged_or_truncated_file_is_refused_and_leaves_nothing(
    sender: StateStore, lagging: StateStore, at: int
) -> None:
    snapshot, expected = snapshot_of(sender), rows_in(lagging)
    place = len(snapshot) * at // 100
    with pytest.raises(DataLossError):
        refused(lagging, snapshot[:place] + bytes((snapshot[place] ^ 16,)) + snapshot[place + 1 :])
    with pytest.raises(DataLossError):
        refused(lagging, snapshot[:place])
    assert rows_in(lagging) == expected


@pytest.mark.case(59)
def test_a_snapshot_of_another_cluster_is_refused_at_its_head(
    sender: StateStore, lagging: StateStore
) -> None:
    builder = lagging.build(CLUSTER + 1)
    with pytest.raises(WrongClusterError, match=r"is of cluster 0+c1, and this node is of cluster 0+c2"):
        builder.feed(snapshot_of(sender)[:200])
    builder.discard()
    assert names(lagging) == {"CURRENT", "state-1"}


@pytest.mark.case(60)
def test_a_newer_format_is_refused(lagging: StateStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_format, "FORMAT", 2)
    newer = snapshot_of(lagging)
    monkeypatch.undo()
    with pytest.raises(FailedPreconditionError, match="format 2"):
        refused(lagging, newer)


@pytest.mark.parametrize(
    "wrong", [{"index": INDEX + 1}, {"term": 2}, {"machine_version": 1}, {"cluster_id": 5}]
)
def test_a_snapshot_whose_rows_contradict_its_head_is_refused(
    sender: StateStore, lagging: StateStore, tmp_path: Path, wrong: dict[str, int]
) -> None:
    meta = msgspec.structs.replace(meta_of(sender), **wrong)
    path = tmp_path / "snapshot"
    with sender.read() as tables:
        write_snapshot(tables, meta, path, Work())
    builder = lagging.build()
    builder.feed(path.read_bytes())
    with pytest.raises(DataLossError, match=r"should be \(.*\), and its rows say \("):
        builder.finish(Work())
    builder.discard()


def test_a_builder_can_t_be_used_after_a_failure_or_its_end(sender: StateStore, lagging: StateStore) -> None:
    snapshot = snapshot_of(sender)
    failed, finished, discarded = lagging.build(), lagging.build(), lagging.build()
    with pytest.raises(DataLossError):
        failed.feed(b"no snapshot" * 10)
    finished.feed(snapshot)
    assert finished.meta is not None
    prepared = finished.finish(Work())
    discarded.feed(snapshot[: len(snapshot) // 2])
    discarded.discard()
    for builder in (failed, finished, discarded):
        with pytest.raises(InvariantError, match="is used after it failed, or was finished or discarded"):
            builder.feed(b"")
        with pytest.raises(InvariantError, match="is used after it failed, or was finished or discarded"):
            builder.finish(Work())
        builder.discard()
        builder.discard()
    assert names(lagging) == {"CURRENT", "state-1", prepared.path.name}
    prepared.discard()
    assert names(lagging) == {"CURRENT", "state-1"}


def test_an_error_of_the_check_is_raised_and_no_checkpoint_is_written(
    sender: StateStore, lagging: StateStore
) -> None:
    def give_up() -> None:
        raise ZeroDivisionError

    builder = lagging.build()
    builder.feed(snapshot_of(sender))
    with pytest.raises(ZeroDivisionError):
        builder.finish(Work(give_up))
    assert not (builder.path / "checkpoint").exists()
    builder.discard()


# -- disks


@pytest.mark.gate
def test_a_map_that_is_too_small_fails_the_build_and_not_the_state(tmp_path: Path) -> None:
    large = new_state(tmp_path / "large", [])
    values = (entry(n, batch(put(1, b"k%d" % n, b"v" * 900_000))) for n in range(1, 40))
    apply_all(large, list(values))
    (tmp_path / "small").mkdir()
    store = StateStore.create(tmp_path / "small", 8 << 20)
    with pytest.raises(StorageError, match="the map"):
        refused(store, snapshot_of(large))
    with store.write() as tables:
        tables.put(Table.HOT, b"a", b"1")
    store.close(clean=False)
    large.close(clean=False)


@pytest.mark.case(53)
def test_a_failed_sync_fails_the_build_and_not_the_state(
    sender: StateStore, lagging: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(environment: lmdb.Environment) -> None:
        error = lmdb.DiskError("mdb_env_sync: Input/output error")
        error.code = errno.EIO  # type: ignore[misc]
        raise error

    snapshot = snapshot_of(sender)
    for module in (snapshot_module, checkpoint_module):
        monkeypatch.setattr(module, "sync_data", failing)
        with pytest.raises(StorageError, match="Input/output error"):
            refused(lagging, snapshot)
        monkeypatch.undo()
    assert lagging.failure is None
    replace(lagging, prepare(lagging, snapshot))


def test_a_snapshot_that_can_t_be_written_leaves_no_file(lagging: StateStore, tmp_path: Path) -> None:
    def give_up() -> None:
        raise ZeroDivisionError

    for path, pause, error in (
        (tmp_path / "absent" / "snapshot-3", no_pause, StorageError),
        (tmp_path / "snapshot-3", give_up, ZeroDivisionError),
    ):
        meta = meta_of(lagging)
        with pytest.raises(error), lagging.read() as tables:
            write_snapshot(tables, meta, path, Work(pause))
        assert not path.exists()
