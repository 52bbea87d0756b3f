"""Rows are sorted in scratch files, within limits of memory and disk."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import IO

import pytest

from raftstate.admin.offline import row_sorter
from raftstate.admin.offline.row_sorter import Row, RowSorter
from raftstate.errors import StorageError
from raftstate.server.machine.rows.layout import change_key

BATCH_BYTES = 5_000
REVISIONS: dict[str, Callable[[int], int]] = {
    "one revision": lambda number: 2,
    "ascending": lambda number: number,
    "descending": lambda number: 10_000 - number,
    "random": lambda number: random.Random(number).randrange(1 << 20),
    "far apart": lambda number: 1 << number % 64,
}


@pytest.fixture
def scratch(monkeypatch: pytest.MonkeyPatch) -> list[IO[bytes]]:
    """Make batches small, and note the scratch files."""
    files: list[IO[bytes]] = []
    make = row_sorter.TemporaryFile

    def note(dir: Path) -> IO[bytes]:
        files.append(make(dir=dir))
        return files[-1]

    monkeypatch.setattr(row_sorter, "BATCH_BYTES", BATCH_BYTES)
    monkeypatch.setattr(row_sorter, "TemporaryFile", note)
    return files


def disk_bytes(files: list[IO[bytes]]) -> int:
    return sum(os.fstat(file.fileno()).st_size for file in files if not file.closed)


@pytest.mark.parametrize("order", REVISIONS)
def test_rows_come_in_order_in_small_batches_and_leave_the_disk(
    order: str, scratch: list[IO[bytes]], tmp_path: Path
) -> None:
    rows = [(change_key(REVISIONS[order](number), number), b"%0500d" % number) for number in range(600)]
    found: list[Row] = []
    with closing(RowSorter(tmp_path)) as sorter:
        for at in range(0, len(rows), 3):
            sorter.add(rows[at : at + 3])
        for batch in sorter.drain():
            found += batch
            assert 500 * len(batch) <= BATCH_BYTES
            assert disk_bytes(scratch) <= 550 * (len(rows) - len(found))
            assert list(tmp_path.iterdir()) == []
    assert found == sorted(rows)
    assert all(file.closed for file in scratch)


@pytest.mark.usefixtures("scratch")
@pytest.mark.parametrize("count", [0, 1, 2])
def test_rows_may_be_larger_than_a_batch(count: int, tmp_path: Path) -> None:
    rows = [(change_key(2, sub), bytes(2 * BATCH_BYTES)) for sub in range(count)]
    with closing(RowSorter(tmp_path)) as sorter:
        sorter.add(rows[::-1])
        assert list(sorter.drain()) == [[row] for row in rows]


@pytest.mark.parametrize("damage", ["flip", "zeros", "cut"])
def test_damage_anywhere_in_a_scratch_file_is_noticed(
    damage: str, scratch: list[IO[bytes]], tmp_path: Path
) -> None:
    for at in range(2 * 37):
        with closing(RowSorter(tmp_path)) as sorter:
            for sub in range(2):
                sorter.add([(change_key(2, sub), b"abc")])
            file = scratch[-1]
            file.flush()
            content = os.pread(file.fileno(), 1_000, 0)
            assert len(content) == 2 * 37
            if damage == "cut":
                os.ftruncate(file.fileno(), at)
            else:
                wrong = bytes([content[at] ^ 0x80]) if damage == "flip" else bytes(len(content) - at)
                os.pwrite(file.fileno(), wrong, at)
            with pytest.raises(StorageError, match="does not hold what was written"):
                list(sorter.drain())
