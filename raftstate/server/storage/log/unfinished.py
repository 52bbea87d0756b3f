"""Completes a commit of the log that only lacks its meta page, because the disk failed that write.

LMDB writes a commit's meta page last, when everything else is synced. If that write fails, the page cache may
still show the new page. So LMDB writes the slot again, with the old transaction id and last page number, but
with the roots of the new commit (`mdb_env_write_meta`). LMDB then opens the previous commit, and the other
slot has a page that no commit ever had.

The commit itself is complete, so this module writes its meta page. As after a crash, Raft may keep durable
entries that were not acknowledged. An acknowledged commit whose transaction id was damaged can look the same,
and is saved in this way, too.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from raftstate._util.fsync import sync_file
from raftstate.errors import DataLossError
from raftstate.server.storage.files import disk_errors, open_descriptor
from raftstate.server.storage.log.format import META_KEY, decode_meta, page_checksum
from raftstate.server.storage.pages.meta_page import META_BYTES, MetaPage, read_meta_page
from raftstate.server.storage.pages.tables import PageTree, mapped


def unfinished_commit(data_file: Path, *, newest: MetaPage, older: MetaPage) -> MetaPage | None:
    """Return the meta page for the commit after `newest`, if `older` leads to that commit.

    Its rows prove it: the meta row names its own transaction and its predecessor's meta page. The last used
    page is no longer known. Until somebody walks the pages, it is set to the highest page that the map
    allows.

    Raises:
        StorageError: the file can't be read.
    """
    with mapped(data_file) as content:
        try:
            value = PageTree(content, older.page_bytes, older.main).get(META_KEY)
            row = decode_meta(None if value is None else memoryview(value))
        except DataLossError:
            return None  # the pages of the commit before the last may be gone
    if (row.transaction_id, row.previous_page_checksum) != (newest.transaction_id + 1, page_checksum(newest)):
        return None
    last_page = older.map_bytes // older.page_bytes - 1
    return replace(older, transaction_id=row.transaction_id, last_page=last_page)


def finish_commit(data_file: Path, newest: MetaPage) -> None:
    """Write the newest commit's meta page durably, if it is missing from its slot.

    Args:
        data_file: the log's data file. Nobody may have it open.
        newest: the page from `check.check_data_file`.

    Raises:
        StorageError: the disk failed again. The log is unchanged.
    """
    # With O_DSYNC, the write is durable when it returns. So killing the process can't leave a page that only
    # exists in the cache.
    with (
        disk_errors("finishing a commit of the log", data_file),
        open_descriptor(data_file, os.O_RDWR | os.O_DSYNC) as file,
    ):
        slot = newest.page_number
        if read_meta_page(file, slot, newest.page_bytes, source=str(data_file)) != newest:
            _write_meta_head(file, newest.to_bytes()[:META_BYTES], slot * newest.page_bytes)


def _write_meta_head(file: int, head: bytes, at: int) -> None:
    """Write the part of a meta page that LMDB reads. It fits into one sector, so it is written completely or
    not at all.
    """
    old_bytes = os.pread(file, len(head), at)
    try:
        if os.pwrite(file, head, at) != len(head):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        sync_file(file)
    except OSError:
        # The page cache may show the new page although it is not on disk, and the next start would trust it.
        with suppress(OSError):
            os.pwrite(file, old_bytes, at)
        raise
