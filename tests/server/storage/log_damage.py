"""Damages the records in the file of a closed log."""

from __future__ import annotations

from pathlib import Path

from raftstate.server.raft.types import Entry, HardState
from tests.server.storage.log_helpers import entry, new_log, put
from tests.server.storage.log_regions import regions

PAGE_BYTES = 4096
LARGE = 10_000


def damage(path: Path, old: bytes, new: bytes) -> None:
    """Replace `old` by `new` everywhere in the log's file, which must contain it."""
    file = path / "data.mdb"
    held = file.read_bytes()
    assert old in held
    file.write_bytes(held.replace(old, new))


def closed_log(path: Path, entries: list[Entry], hard_state: HardState) -> None:
    log = new_log(path)
    put(log, entries, hard_state)
    log.close()


def large(index: int) -> Entry:
    """Return an entry that is so large that LMDB stores it on overflow pages."""
    return entry(index, data=b"<%03d>" % index + b"x" * LARGE)


def spoil_head(path: Path, index: int) -> None:
    """Damage the header of a record's first overflow page. LMDB reads it when it frees the record."""
    file = path / "data.mdb"
    end_of_record = regions(file)["record"][index - 1]
    image = bytearray(file.read_bytes())
    head = image.rindex(b"<%03d>" % index, 0, end_of_record) // PAGE_BYTES * PAGE_BYTES
    assert image[head + 10] == 4  # the flag of such a page
    image[head + 12] += 3  # the number of its pages
    file.write_bytes(image)
