"""Reads the intact rows of a damaged state, and the intact entries of a damaged log, for `recover`.

The state's file holds the last checkpoint, and also pages of other LMDB commits. Both are read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from raftstate.admin.offline.check import LogContent
from raftstate.config.folder import LOG_FOLDER
from raftstate.errors import DataLossError
from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.server.machine.commands.checks import parse_batch
from raftstate.server.machine.rows import layout
from raftstate.server.machine.rows.hot_rows import META_KEY, Meta
from raftstate.server.machine.rows.layout import CHECKSUM, CHECKSUM_BYTES, checksum
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Batch, Envelope, Fault, PlainItem, plain
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import Entry, EntryType
from raftstate.server.storage.log.check import check_data_file
from raftstate.server.storage.log.format import decode_record, entry_key, verify_record
from raftstate.server.storage.pages.remains import Remains, Row
from raftstate.server.storage.pages.tables import PageTree, mapped
from raftstate.server.storage.state.checkpoint import CheckpointRecord
from raftstate.server.storage.state.generation import Generation, current_generation, generations
from raftstate.server.storage.state.transactions import table_name


class FoundState:
    """The rows in the state's file that match their checksums."""

    def __init__(self, data: Path) -> None:
        generation = _generation(data)
        record = _checkpoint(generation)
        remains = Remains(generation.data_file, _is_row, None if record is None else record.meta)
        self.remains = remains
        self.rows: dict[Table, dict[bytes, bytes]] = {table: {} for table in Table}
        """The rows of the checkpoint."""
        for page in filter(None, remains.current()):
            self.rows[_table_of(page)].update(page)
        counts = {name: tree.entries for name, tree in remains.trees().items()}
        self.whole = {table for table in Table if counts.get(table_name(table)) == len(self.rows[table])}
        """The tables that have lost no row."""
        self.changes = dict(self.rows[Table.CHANGES])
        """The changes of any commit. They are never rewritten, except by an erase."""
        self.hot = {key: {row} for key, row in self.rows[Table.HOT].items()}
        """The rows of HOT, as any commit had them."""
        for page in filter(None, remains.everything()):
            table = _table_of(page)
            for key, row in page:
                if table is Table.CHANGES:
                    self.changes.setdefault(key, row)
                elif table is Table.HOT:
                    self.hot.setdefault(key, set()).add(row)
        self.metas = sorted(map(_meta_in, self.hot.get(META_KEY, ())), key=lambda meta: meta.applied_index)
        """All versions of the machine's `Meta` that any commit has left, oldest first."""
        meta_row = self.rows[Table.HOT].get(META_KEY)
        self.meta = None if meta_row is None else _meta_in(meta_row)
        """The `Meta` of the checkpoint; None: it is lost."""
        self.applied_index = next((each.applied_index for each in (self.meta, record) if each), 0)


def _generation(data: Path) -> Generation:
    with suppress(DataLossError):
        current = current_generation(data)
        if current is not None:
            return current

    def progress(generation: Generation) -> int:
        record = _checkpoint(generation)
        return -1 if record is None else record.applied_index

    return max(generations(data), key=progress, default=Generation(data, 1))


def _checkpoint(generation: Generation) -> CheckpointRecord | None:
    try:
        return CheckpointRecord.read(generation.checkpoint_file)
    except DataLossError:
        return None


def _meta_in(row: bytes) -> Meta:
    return msgspec.msgpack.decode(row[CHECKSUM_BYTES:], type=Meta)


def _is_row(key: bytes, row: bytes) -> bool:
    return row[:CHECKSUM_BYTES] == CHECKSUM.pack(checksum(row[CHECKSUM_BYTES:], checksum(key)))


def _table_of(page: Sequence[Row]) -> Table:
    """Guess a leaf's table from the shape of its rows, because the branches above it may be lost."""
    if all(_is_change(*row) for row in page):
        return Table.CHANGES
    if all(_is_index_row(*row) for row in page):
        return Table.INDEX
    size = CHECKSUM_BYTES + layout.MILESTONE_BODY.size
    key_bytes_min = len(layout.milestone_key(b"k", 0))
    if all(len(row) == size and len(key) >= key_bytes_min for key, row in page):
        return Table.MILESTONES
    return Table.HOT


def _is_change(key: bytes, row: bytes) -> bool:
    if len(key) != len(layout.change_key(0, 0)) or len(row) < layout.CHANGE_KEY_AT:
        return False
    (_, kind, key_bytes, create, version, _, previous, _), row_key = layout.verified_head(row)
    is_put = kind in (layout.ChangeKind.PUT, layout.ChangeKind.ERASED)
    fits = (version == 1) == (previous == 0) if is_put else not (create or version)
    return fits and key_bytes == len(row_key) and max(create, previous) <= layout.read_change_key(key)[0]


def _is_index_row(key: bytes, row: bytes) -> bool:
    if len(row) != CHECKSUM_BYTES + layout.INDEX_BODY.size:
        return False
    revision, _, create, version, _, _ = layout.read_index(key, row)
    return 0 < create <= revision and 0 < version <= min(revision, 1 << 56)  # text would give a larger number


def read_entries(data: Path, log: LogContent | None, *, is_sole: bool) -> dict[int, Entry]:
    """Return the intact entries of the log by index. `log`: the result of its check; None: unreadable."""
    file = data / LOG_FOLDER / "data.mdb"
    entries: dict[int, Entry] = {}
    if log is not None:
        newest, _ = check_data_file(file)
        with mapped(file) as content:
            rows = PageTree(content, newest.page_bytes, newest.main).scan(entry_key(0))
            entries = _entries_in(row for row in rows if _is_record(*row))
    # With other nodes, freed pages may hold entries that a leader has replaced.
    if is_sole and (log is None or log.damaged):
        damaged = set() if log is None else set(map(entry_key, log.damaged))
        pages = Remains(file, _is_record).everything(should_correct=damaged.__contains__)
        entries = _entries_in(row for page in pages for row in page) | entries
    return dict(sorted(entries.items()))


def _entries_in(rows: Iterable[Row]) -> dict[int, Entry]:
    entries = (decode_record(int.from_bytes(key), memoryview(record)) for key, record in rows)
    return {entry.index: entry for entry in sorted(entries, key=lambda entry: entry.term)}


def _is_record(key: bytes, record: bytes) -> bool:
    if len(key) != len(entry_key(0)):
        return False
    try:
        verify_record(int.from_bytes(key), memoryview(record))
    except Damaged:
        return False
    return True


def items_in(entries: Iterable[Entry]) -> Iterator[PlainItem]:
    """Yield the items in log entries, such as batches of commands."""
    for entry in entries:
        if entry.type is EntryType.NORMAL and entry.data:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # the machine ignores those, too
                yield from map(plain, msgspec.msgpack.decode(entry.data, type=Envelope).items)


def commands_in(entries: Iterable[Entry]) -> Iterator[Command]:
    """Yield the clients' commands in log entries, whether they took effect or not."""
    for item in items_in(entries):
        if isinstance(item, Batch):
            batch = parse_batch(item.raw)
            if not isinstance(batch, Fault):
                yield from batch.commands
