"""The check of a log's files at every start: what must hold before they are trusted.

**What a crash can leave.** LMDB commits transaction N, with sync and metasync on, in this order. It writes
N's pages, none of which transaction N - 1 uses. It calls `fdatasync`. It writes the meta page N & 1 through a
descriptor opened with O_DSYNC. Then the commit returns, and only then is anything acknowledged. The other
meta page is still that of N - 1. The meta page is written by one `pwrite` within one 512-byte sector, so
after kill -9 or a power cut it is there completely or not at all. So a crash can leave two states, and a
failed write a third:

1. {N - 2, N - 1}: the meta page of N did not reach the disk. Nothing in N was acknowledged. Some of its pages
   may be there, but only where N - 1 has free pages or beyond its last page. N - 1 is complete, because its
   meta page was written after its pages were synced. Opening it is safe.
2. {N, N - 1}: the meta page of N reached the disk. Its pages were synced before. Opening N is safe even if
   the commit had not returned, because Raft may keep durable entries that were not acknowledged.
3. {N with the id and the last page of N - 2, N - 1}: the disk failed the write of N's meta page, and LMDB
   restored these two numbers, but not the roots. All of N was synced before. `unfinished` writes the meta
   page again, which leads to state 2.

An aborted transaction writes no meta page, and its id is used again. An existing log has committed at least
transaction 1 (it gets its name afterwards), next to which page 0 still has id 0. So in all states the ids are
consecutive, and each is on the page of its parity. Anything else is damage.

**Damage that looks like a crash.** If bit 1 of N is set and flips, N becomes N - 2. That is state 3, so N is
opened and no acknowledged commit is lost. Any other page that claims to be N - 2 must be the predecessor of
N - 1, because each commit's meta row has a checksum of the previous meta page.

If a meta page has the right id but wrong roots, `check_pages` detects it, or the meta row does, which
contains its own transaction id. If a page holds an older version of itself (a lost write), that shows in its
row, its counts or the free list. In a leaf with only records, it shows as a missing record or as a wrong term
of the last one. One case remains undetected: a conflict has replaced records by the same number of others,
more were appended since, and a leaf still has the old records.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from raftstate.errors import DataLossError, InvariantError
from raftstate.server.raft.types import NONE, HardState
from raftstate.server.storage.files import disk_failure
from raftstate.server.storage.log.format import FIXED_ROWS, MetaRow, page_checksum
from raftstate.server.storage.log.unfinished import unfinished_commit
from raftstate.server.storage.pages.check import check_pages
from raftstate.server.storage.pages.meta_page import MetaPage, read_meta_pages


def check_data_file(data_file: Path, *, trusted_key: bytes = b"") -> tuple[MetaPage, MetaPage]:
    """Check the LMDB data file of a log without LMDB. Nobody may have it open.

    Args:
        data_file: the environment's `data.mdb`.
        trusted_key: see `check_pages`.

    Returns:
        The meta pages of the newest commit and of the one before it. The newest is correct even if its write
        failed; `unfinished.finish_commit` then writes it.

    Raises:
        DataLossError: no crash could have left the file like this.
        StorageError: it can't be read.
    """
    try:
        pages = read_meta_pages(data_file)
    except FileNotFoundError as error:
        raise DataLossError(f"the log's data file {data_file} is missing") from error
    except OSError as error:
        raise disk_failure("reading the log's meta pages", data_file, error) from error
    older, newest = sorted(pages, key=lambda page: page.transaction_id)
    if newest.transaction_id != older.transaction_id + 1 or not (newest.in_its_slot and older.in_its_slot):
        raise DataLossError(
            f"the meta pages of {data_file} hold transactions {pages[0].transaction_id} (page 0) and "
            f"{pages[1].transaction_id} (page 1); they must be consecutive, the even one on page 0"
        )
    unfinished = unfinished_commit(data_file, newest=newest, older=older)
    if unfinished is not None:
        newest, older = unfinished, newest
    pages_agree = (older.page_bytes, older.free.flags) == (newest.page_bytes, newest.free.flags)
    if not pages_agree or newest.main.pad != 0 or newest.main.flags != 0:
        raise DataLossError(
            f"the meta pages of {data_file} disagree: page sizes {older.page_bytes} and {newest.page_bytes}, "
            f"free tree's flags {older.free.flags:#x} and {newest.free.flags:#x}; "
            f"main tree's pad {newest.main.pad} and flags {newest.main.flags:#x} must be 0"
        )
    if newest.last_page >= newest.map_bytes // newest.page_bytes:
        raise DataLossError(
            f"the newest meta page of {data_file} says that the last page is {newest.last_page}, "
            f"and that the map has {newest.map_bytes // newest.page_bytes}"
        )
    highest_page = check_pages(data_file, newest, trusted_key=trusted_key)
    if unfinished is not None:
        newest = replace(newest, last_page=highest_page)
    return newest, older


def check_rows(
    row: MetaRow, hard_state: HardState, *, newest: MetaPage, older: MetaPage, transaction_id: int, rows: int
) -> None:
    """Check the newest commit's own rows against its meta page and the one before.

    Args:
        row: the commit's meta row.
        hard_state: the commit's hard state.
        newest: the commit's meta page, from `check_data_file`.
        older: the meta page of the commit before.
        transaction_id: the commit that LMDB has opened.
        rows: the total number of rows.

    Raises:
        DataLossError: they contradict each other.
    """
    if not transaction_id == newest.transaction_id == row.transaction_id:
        raise DataLossError(
            f"the log opened at transaction {transaction_id}, its newest meta page is of transaction "
            f"{newest.transaction_id} and its meta row of {row.transaction_id}: a commit is missing"
        )
    if row.previous_page_checksum != page_checksum(older):
        raise DataLossError(
            f"meta page {older.page_number} claims transaction {older.transaction_id}, and is not the page "
            f"that transaction {row.transaction_id} followed: a newer commit may have stood there"
        )
    expected = row.last_index - row.boundary_index + FIXED_ROWS
    if not row.boundary_index <= hard_state.commit <= row.last_index or rows != expected:
        raise DataLossError(
            f"the log's rows contradict each other: boundary {row.boundary_index}, "
            f"commit {hard_state.commit}, last index {row.last_index}, {rows} rows (expected {expected})"
        )


def check_last_term(row: MetaRow, term: int) -> None:
    """Check the term found in the last record.

    Raises:
        DataLossError: the meta row has a different term, so this is an older record whose replacement was
            lost.
    """
    if term != row.last_term:
        raise DataLossError(
            f"the log's last entry, {row.last_index}, is of term {row.last_term}, and its record of {term}: "
            "a write was lost"
        )


def check_hard_state(current: HardState, new: HardState) -> None:
    """Check that `new` may follow `current`.

    Raises:
        InvariantError: the term or the commit index decreases, or the vote changes within a term.
    """
    if new.term < current.term:
        raise InvariantError(f"the term went back from {current.term} to {new.term}")
    if new.commit < current.commit:
        raise InvariantError(f"the commit index went back from {current.commit} to {new.commit}")
    if new.term == current.term and current.vote not in (NONE, new.vote):
        raise InvariantError(f"the vote in term {current.term} changed from {current.vote} to {new.vote}")
