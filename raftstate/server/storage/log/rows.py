"""Finds, adds and removes the log's entries in an LMDB transaction. `format` defines their format."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import lmdb
from msgspec.structs import replace

from raftstate.errors import DataLossError, InvariantError
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import Entry
from raftstate.server.storage.log import format
from raftstate.server.storage.log.check import check_last_term
from raftstate.server.storage.log.format import META_KEY, MetaRow, entry_key, page_checksum
from raftstate.server.storage.pages.meta_page import read_meta_page


def check_ends(txn: lmdb.Transaction[memoryview], meta: MetaRow) -> None:
    """Check that the first and the last record exist. `check_pages` has found the keys ascending and their
    number correct, so no other record is missing.
    """
    if meta.last_index == meta.boundary_index:
        return
    with txn.cursor() as cursor:
        stored_record(cursor, meta.boundary_index + 1)
        last = stored_record(cursor, meta.last_index)
        with suppress(Damaged):  # it gets repaired like any other
            check_last_term(meta, format.verify_record(meta.last_index, last)[0])


def put_meta(
    txn: lmdb.Transaction[memoryview], data_file: int, page_bytes: int, meta: MetaRow, source: str
) -> MetaRow:
    """Write the meta row of a transaction, which names the one before, and return it.

    Args:
        txn: the transaction.
        data_file: a descriptor of the environment's data file.
        page_bytes: the size of its pages.
        meta: the row, except for what it says of transactions.
        source: the environment's directory, for errors.
    """
    transaction_id = txn.id()
    previous = read_meta_page(data_file, (transaction_id - 1) & 1, page_bytes, source=source)
    if previous.transaction_id != transaction_id - 1:
        raise InvariantError(
            f"log transaction {transaction_id} follows the meta page of {previous.transaction_id}"
        )
    sealed = replace(meta, transaction_id=transaction_id, previous_page_checksum=page_checksum(previous))
    txn.put(META_KEY, format.encode_meta(sealed))
    return sealed


def read_term(cursor: lmdb.Cursor[memoryview], index: int) -> int:
    """Return an entry's term. Raises `Damaged`, or the errors of `stored_record`."""
    return format.verify_record(index, stored_record(cursor, index))[0]


def stored_record(cursor: lmdb.Cursor[memoryview], index: int) -> memoryview:
    """Return an entry's record, unverified. Raises `DataLossError` if it is missing."""
    value = cursor.get(entry_key(index))
    if value is None:
        raise DataLossError(f"log entry {index} is missing", detail={"index": index})
    return value


def delete_entries(txn: lmdb.Transaction[memoryview], first: int, last: int) -> None:
    """Remove the entries from `first` to `last`. Raises `DataLossError` when one is missing."""
    for index in range(first, last + 1):
        if not txn.delete(entry_key(index)):
            raise DataLossError(f"log entry {index} is missing", detail={"index": index})


def append_entries(txn: lmdb.Transaction[memoryview], entries: Sequence[Entry]) -> None:
    """Append entries after the last one. Raises `InvariantError` if the log already has later ones."""
    for entry in entries:
        key, value = format.encode_record(entry)
        if not txn.put(key, value, overwrite=False, append=True):
            raise InvariantError(f"entry {entry.index} was not appended: the log holds later ones")
