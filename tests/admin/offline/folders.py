"""Folders of stopped and killed nodes, which tests check and damage."""

from __future__ import annotations

import hashlib
import mmap
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from raftstate import Client, connect
from raftstate.admin.offline.recover import recover
from raftstate.server.machine.rows.tables import Table
from raftstate.server.node.files import checkpoints, erase
from raftstate.server.storage.pages.check import Walk
from raftstate.server.storage.pages.tables import PageTables, mapped
from raftstate.server.storage.state.checkpoint import CheckpointRecord

BLOCK = mmap.PAGESIZE
NO_LOSS = "no key and no value, as far as the files show"
KEYS = 200


def stopped(folder: Path, keys: int = KEYS) -> Path:
    """Return the folder of a node that was stopped cleanly. It has the keys key0, key1, ..."""
    with connect(f"embedded:{folder}") as client:
        for number in range(keys):
            client.put(f"key{number}", b"value %d" % number)
    return folder


def killed(folder: Path, keys: int = KEYS) -> Path:
    """Return the folder of a node as after `kill -9`: it is copied while the node runs."""
    origin = folder.with_name(folder.name + "-running")
    # Without a checkpoint, only the log has the keys, however slow the machine is.
    with patch.object(checkpoints, "CHECKPOINT_NS", 10**12), connect(f"embedded:{origin}") as client:
        for number in range(keys):
            client.put(f"key{number}", b"value %d" % number)
        copied(origin, folder)
    return folder


def copied(running: Path, folder: Path) -> Path:
    """Copy the folder of a running node, and replace an earlier copy."""
    shutil.rmtree(folder, ignore_errors=True)
    # Leave out *.new: a file has this name only until it is complete, and may disappear during the copy.
    shutil.copytree(running, folder, ignore=shutil.ignore_patterns("*.new", "socket"))
    return folder


def state_file(folder: Path) -> Path:
    """Return the data file of the state."""
    return folder / "data" / (folder / "data" / "CURRENT").read_text().strip() / "data.mdb"


def rows_of(folder: Path, table: Table) -> dict[bytes, bytes]:
    file = state_file(folder)
    with mapped(file) as content:
        return dict(PageTables(content, CheckpointRecord.read(file.with_name("checkpoint")).meta).scan(table))


def cut_power(folder: Path) -> None:
    """Lose the pages that the state has written since its checkpoint."""
    meta = CheckpointRecord.read(state_file(folder).with_name("checkpoint")).meta
    with mapped(state_file(folder)) as content:
        free = Walk(content, meta, named=True).free_pages()
    with state_file(folder).open("r+b") as file:
        file.truncate((meta.last_page + 1) * meta.page_bytes)
        for page in free:
            os.pwrite(file.fileno(), bytes(meta.page_bytes), page * meta.page_bytes)


def wipe(file: Path, text: bytes) -> None:
    """Zero all copies of some bytes."""
    content = file.read_bytes()
    assert text in content
    file.write_bytes(content.replace(text, bytes(len(text))))


def image(folder: Path) -> dict[str, str]:
    """Return the digests of all files in a folder, by path."""
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(folder.rglob("*"))
        if path.is_file()
    }


def opened(folder: Path) -> Client:
    return connect(f"embedded:{folder}", timeout=60)


@contextmanager
def without_log(folder: Path) -> Iterator[Client]:
    """What is written here is only in the state, like the older writes of a store in long use."""
    with opened(folder) as store:
        yield store
    recover(folder)


@contextmanager
def until_killed(folder: Path) -> Iterator[Client]:
    """What is written here is in no checkpoint."""
    running = copied(folder, folder.with_name("running"))
    with (
        patch.object(checkpoints, "CHECKPOINT_NS", 10**12),
        patch.object(erase, "POLL_S", 1_000),
        opened(running) as store,
    ):
        yield store
        copied(running, folder)


def zero_blocks(file: Path, text: bytes) -> None:
    content = bytearray(file.read_bytes())
    assert text in content
    while (at := content.find(text)) >= 0:
        content[at - at % BLOCK : at - at % BLOCK + BLOCK] = bytes(BLOCK)
    file.write_bytes(content)
