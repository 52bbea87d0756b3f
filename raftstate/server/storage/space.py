"""Measures free space: on the file system, and within the files of an LMDB environment.

The node decides what to do when space is short.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple, TypedDict

import lmdb

from raftstate.server.storage.files import disk_errors

_META_PAGES = 2
_FREE_PER_PAGE = 256
"""Page numbers per page of the free list: 512 fit, but a page may be half full."""


class Space(NamedTuple):
    """The use of an LMDB environment's file."""

    used_bytes: int
    """The size of pages with rows."""
    free_bytes: int
    """The size of pages without rows. Only this environment can use them, and only when nobody reads them any
    more. LMDB never returns them to the file system.
    """
    map_bytes: int
    """The maximum size of the file, as it was opened."""


class FileSystem(NamedTuple):
    """The file system of a directory."""

    total_bytes: int
    free_bytes: int
    """Free space for this process, without the part reserved for root."""


def file_system(path: Path) -> FileSystem:
    """Return the space on a directory's file system.

    Raises:
        StorageError: the file system can't be queried.
    """
    with disk_errors("looking for free space", path):
        total_bytes, _, free_bytes = shutil.disk_usage(path)
    return FileSystem(total_bytes, free_bytes)


def environment_space(environment: lmdb.Environment, tables_bytes: int) -> Space:
    """Return the space in an environment. It only uses what LMDB has in memory. Any thread may call it.

    Args:
        environment: the environment to measure.
        tables_bytes: the size of the pages of its named tables, if it has any.

    Raises:
        lmdb.Error: LMDB failed.
    """
    info = environment.info()
    main = environment.stat()
    page_bytes = main["psize"]
    used_bytes = tables_bytes + pages_bytes(main)
    other_pages = info["last_pgno"] + 1 - _META_PAGES - used_bytes // page_bytes
    # LMDB does not report how many pages the free list itself takes.
    free_pages = max(0, other_pages - other_pages // _FREE_PER_PAGE - 1)
    return Space(used_bytes, free_pages * page_bytes, info["map_size"])


class TreeStat(TypedDict):
    """The fields of `stat` that `pages_bytes` needs."""

    psize: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int


def pages_bytes(stat: TreeStat) -> int:
    """Return the size of a table's pages, from the `stat` of an environment or a transaction."""
    return stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])


class Reader(NamedTuple):
    """A slot of an environment's reader table with a transaction."""

    pid: int
    thread: str
    transaction_id: int


def parse_readers(table: str) -> list[Reader]:
    """Return the readers listed by `Environment.readers()`. Slots without a transaction are left out."""
    readers = []
    for line in table.splitlines():
        pid, _, rest = line.strip().partition(" ")
        thread, _, transaction_id = rest.partition(" ")
        if pid.isdecimal() and transaction_id.strip().isdecimal():
            readers.append(Reader(int(pid), thread, int(transaction_id)))
    return readers
