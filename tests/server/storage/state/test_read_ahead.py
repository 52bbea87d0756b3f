"""A snapshot of a state that is not in the page cache reads the file in order, not page by page."""

from __future__ import annotations

import os
import resource
import sys
from pathlib import Path

import pytest

from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.state.read_ahead import read_ahead
from raftstate.server.storage.state.state import StateStore
from tests.server.storage.snapshot_helpers import new_state, no_pause, snapshot_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@pytest.mark.gate
def test_a_snapshot_after_a_reboot_does_not_wait_for_each_page(tmp_path: Path) -> None:
    store = new_state(tmp_path, [])
    with store.write() as tables:
        tables.put_many(Table.CHANGES, [(b"%012d" % n, bytes(400)) for n in range(20_000)], append=True)
    store.checkpoint(0)
    pages = store.size_bytes() // resource.getpagesize()
    store.close(clean=True)
    with (store.path / "data.mdb").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    store = StateStore.open(tmp_path)
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
    snapshot_of(store)
    waits = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt - before
    store.close(clean=False)
    assert waits < pages // 4


@pytest.mark.parametrize(("used_bytes", "read_bytes"), [(8 << 20, 8 << 20), (1 << 20, 8 << 20), (1 << 19, 0)])
def test_a_file_that_is_nearly_empty_is_not_read_ahead(
    monkeypatch: pytest.MonkeyPatch, used_bytes: int, read_bytes: int
) -> None:
    lengths: list[int] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _fd, _start, length, _advice: lengths.append(length))
    read_ahead(0, 8 << 20, used_bytes, no_pause)
    assert sum(lengths) == read_bytes


def test_a_refused_hint_is_no_error() -> None:
    pauses: list[int] = []
    read_ahead(-1, 9 << 20, 9 << 20, lambda: pauses.append(1))
    assert len(pauses) == 2
