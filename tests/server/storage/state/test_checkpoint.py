"""The checkpoint's five steps."""

from __future__ import annotations

import errno
from pathlib import Path
from random import Random

import pytest

from raftstate.errors import DataLossError, InvariantError, StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.state import checkpoint as checkpoint_module
from raftstate.server.storage.state.checkpoint import CheckpointRecord, Pin
from raftstate.server.storage.state.state import StateStore
from tests.server.storage.page_walk import pages_seen
from tests.server.storage.state_model import Workload, rows_in


def put(store: StateStore, value: bytes) -> None:
    with store.write() as tables:
        tables.put(Table.HOT, b"meta", value)


def published(store: StateStore) -> CheckpointRecord:
    return CheckpointRecord.read(store.path / "checkpoint")


def test_a_checkpoint_counts_once_it_is_finished_and_covers_only_earlier_commits(
    state: StateStore,
) -> None:
    put(state, b"0")
    state.checkpoint(0)  # so that the table has its page, and both puts cost the same
    put(state, b"1")
    before, dirtied = published(state), state.dirtied_bytes
    checkpoint = state.begin_checkpoint(1)
    put(state, b"2")
    assert (published(state), state.durable_applied_index) == (before, 0)
    checkpoint.sync()
    assert published(state) == CheckpointRecord(1, checkpoint.pin.meta)
    assert state.durable_applied_index == 0
    checkpoint.finish()
    assert (state.durable_applied_index, state.dirtied_bytes) == (1, dirtied)


def test_a_checkpoint_syncs_checks_its_reader_slot_is_published_and_ends_the_previous_one(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = state.begin_checkpoint(1)
    steps: list[str] = []

    def is_registered(pin: Pin) -> bool:
        steps.append("look")
        return True

    monkeypatch.setattr(checkpoint_module, "sync_data", lambda environment: steps.append("sync"))
    monkeypatch.setattr(Pin, "is_registered", is_registered)
    monkeypatch.setattr(checkpoint_module, "durable_write", lambda path, content: steps.append(path.name))
    monkeypatch.setattr(
        Pin, "end", lambda pin: steps.append("end the new" if pin is checkpoint.pin else "end")
    )
    checkpoint.sync()
    checkpoint.finish()
    assert steps == ["sync", "look", "checkpoint", "end"]


@pytest.mark.case(60)
def test_a_checkpoint_of_another_format_is_refused(
    state: StateStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.checkpoint(1)
    record = published(state)
    with monkeypatch.context() as newer:
        newer.setattr(checkpoint_module, "_FORMAT", 2)
        (tmp_path / "newer").write_bytes(record.to_bytes())
    with pytest.raises(DataLossError, match=r"has format b'RSCP' 2; this build reads b'RSCP' 1"):
        CheckpointRecord.read(tmp_path / "newer")


@pytest.mark.case(48)
def test_the_sync_of_a_checkpoint_is_forced() -> None:
    """Without force, LMDB does nothing in an environment whose commits are not synced."""
    forced: list[bool] = []

    class Environment:
        def sync(self, force: bool = False) -> None:
            forced.append(force)

    checkpoint_module.sync_data(Environment())  # type: ignore[arg-type]
    assert forced == [True]


def test_checkpoints_are_one_at_a_time_and_between_transactions(state: StateStore) -> None:
    with state.write(), pytest.raises(InvariantError, match="within a transaction"):
        state.begin_checkpoint(1)
    checkpoint = state.begin_checkpoint(1)
    with pytest.raises(InvariantError, match="another checkpoint is in progress"):
        state.begin_checkpoint(1)
    with pytest.raises(InvariantError, match="finished before it is published"):
        checkpoint.finish()
    checkpoint.sync()
    checkpoint.finish()
    with pytest.raises(InvariantError, match="finished twice"):
        checkpoint.finish()


@pytest.mark.case(64)
def test_durable_index_never_goes_back(state: StateStore) -> None:
    state.checkpoint(5)
    with pytest.raises(InvariantError, match="at index 4, behind the last one's 5"):
        state.begin_checkpoint(4)
    assert state.durable_applied_index == 5


def test_no_transaction_before_the_checkpoint_of_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(checkpoint_module, "sync_data", lambda environment: synced.append(1))
    monkeypatch.setattr(StateStore, "checkpoint", lambda store, applied_index: None)
    store = StateStore.create(tmp_path, map_bytes=1 << 28)
    with pytest.raises(InvariantError, match="before the checkpoint that every start begins with"):
        store.write()
    monkeypatch.undo()
    store.checkpoint(0)
    put(store, b"1")
    store.close(clean=False)


@pytest.mark.gate
@pytest.mark.case(77)
@pytest.mark.parametrize("restart", [False, True])
def test_no_page_of_a_checkpoint_is_written_to_before_the_next_one_is_durable(
    tmp_path: Path, *, restart: bool
) -> None:
    store = StateStore.create(tmp_path, map_bytes=1 << 28)
    workload = Workload(Random(7))

    def write(transactions: int) -> None:
        for _ in range(transactions):
            with store.write() as tables:
                workload.transaction(tables)

    def protected_pages() -> dict[int, bytes]:
        data, meta = (store.path / "data.mdb").read_bytes(), published(store).meta
        return {page: data[page * 4096 : (page + 1) * 4096] for page in pages_seen(data, meta)}

    def changed(pages: dict[int, bytes]) -> list[int]:
        """Return only their numbers: pytest takes minutes to show how the bytes differ."""
        data = (store.path / "data.mdb").read_bytes()
        return [page for page, before in pages.items() if data[page * 4096 : (page + 1) * 4096] != before]

    write(30)
    store.checkpoint(1)
    write(30)
    store.checkpoint(2)
    if restart:
        store.close(clean=False)
        store = StateStore.open(tmp_path)
    pages = protected_pages()
    assert len(pages) > 50
    write(30)
    checkpoint = store.begin_checkpoint(3)
    write(30)
    checkpoint.sync()
    assert changed(pages) == []
    pages = protected_pages()
    checkpoint.finish()
    write(30)
    assert changed(pages) == []
    store.close(clean=False)


def test_a_full_disk_keeps_the_old_checkpoint_file_and_the_checkpoint_can_be_tried_again(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path, content: bytes) -> None:
        raise StorageError("the disk is full", detail={"errno": errno.ENOSPC})

    put(state, b"1")
    checkpoint = state.begin_checkpoint(1)
    monkeypatch.setattr(checkpoint_module, "durable_write", full)
    with pytest.raises(StorageError, match="the disk is full"):
        checkpoint.sync()
    assert (published(state).applied_index, state.failure) == (0, None)
    put(state, b"2")
    monkeypatch.undo()
    checkpoint.sync()
    checkpoint.finish()
    assert (state.durable_applied_index, published(state).applied_index) == (1, 1)


@pytest.mark.case(53)
def test_checkpoint_file_that_fails_to_sync_stops_the_state(
    state: StateStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(path: Path, content: bytes) -> None:
        raise StorageError(f"can't sync {path.name}", detail={"errno": errno.EIO})

    put(state, b"1")
    checkpoint = state.begin_checkpoint(1)
    monkeypatch.setattr(checkpoint_module, "durable_write", failing)
    with pytest.raises(StorageError, match="can't sync checkpoint") as raised:
        checkpoint.sync()
    assert raised.value.__notes__ == ["nor could this be noted for the next start: can't sync eio"]
    with pytest.raises(StorageError, match="takes no writes until the node is started again"):
        state.write()
    monkeypatch.undo()
    state.close(clean=False)
    again = StateStore.open(tmp_path)
    assert rows_in(again)[Table.HOT] == {}
    again.close(clean=False)
