"""A checkpoint's pages go to the disk in pieces, ahead of its sync."""

from __future__ import annotations

import ctypes
import errno
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftstate.errors import StorageError
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.state import checkpoint, write_back
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.write_back import PIECE_BYTES, PIECES_MAX


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateStore]:
    """A store with enough dirty pages for several pieces."""
    store = StateStore.create(tmp_path, map_bytes=1 << 28)
    with store.write() as tables:
        tables.put(Table.HOT, b"large", bytes(3 * PIECE_BYTES))
    yield store
    store.close(clean=False)


def record(monkeypatch: pytest.MonkeyPatch, error: int = 0) -> list[tuple[int, int] | str]:
    """Return the list of pieces and syncs. Each piece fails with `error`, if it is given."""
    steps: list[tuple[int, int] | str] = []

    def sync_file_range(_fd: int, start: int, size_bytes: int, _flags: int) -> int:
        steps.append((start, size_bytes))
        ctypes.set_errno(error)
        return -1 if error else 0

    monkeypatch.setattr(write_back, "_sync_file_range", lambda: sync_file_range)
    monkeypatch.setattr(checkpoint, "sync_data", lambda _environment: steps.append("sync"))
    return steps


def test_pieces_come_before_the_sync_unless_little_was_written(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = record(monkeypatch)
    state.checkpoint(1)
    with state.write() as tables:
        tables.put(Table.HOT, b"small", b"1")
    state.checkpoint(2)
    assert steps == [*((number * PIECE_BYTES, PIECE_BYTES) for number in range(4)), "sync", "sync"]


def test_a_start_sends_what_a_killed_run_has_left_in_pieces(
    state: StateStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.close(clean=False)
    steps = record(monkeypatch)
    StateStore.open(tmp_path).close(clean=False)
    assert steps == [*((number * PIECE_BYTES, PIECE_BYTES) for number in range(4)), "sync"]


def test_a_large_file_is_covered_by_a_limited_number_of_pieces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = record(monkeypatch)
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(PIECES_MAX * PIECE_BYTES + 1)
        write_back.write_back(file.fileno())
    assert steps == [(2 * number * PIECE_BYTES, 2 * PIECE_BYTES) for number in range(PIECES_MAX // 2 + 1)]


@pytest.mark.case(104)
def test_a_failed_piece_counts_as_a_failed_sync(state: StateStore, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = record(monkeypatch, errno.EIO)
    with suppress(StorageError):
        state.checkpoint(1)
    assert (steps, state.durable_applied_index) == ([(0, PIECE_BYTES)], 0)
    assert state.failure is not None
    assert state._opened.generation.eio_marker.exists()


def test_a_system_that_refuses_the_call_only_syncs(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = record(monkeypatch, errno.ENOSYS)
    state.checkpoint(1)
    assert (steps, state.durable_applied_index) == ([(0, PIECE_BYTES), "sync"], 1)


def test_linux_takes_the_call(tmp_path: Path) -> None:
    call = write_back._sync_file_range()
    with (tmp_path / "file").open("wb", buffering=0) as file:
        file.write(b"x")
        done = None if call is None else call(file.fileno(), 1 << 32, PIECE_BYTES, write_back._WRITE_AND_WAIT)
    assert done == (0 if sys.platform == "linux" else None)
