"""Lets `replay` go on when rows of the table HOT may be lost: the machine's record, sessions and leases.

The keys give the bucket sums, and a record that is good enough. The log gives the sessions that it has seen
from their start. An entry that uses another session, or a lease, may have had another result than it would
have now. So the replay ends before that entry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from google.protobuf.message import Message

from raftstate.admin.offline.salvage import keys
from raftstate.admin.offline.salvage.found import FoundState, items_in
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.commands.checks import parse_batch
from raftstate.server.machine.limits import SESSION_TTL_MS_DEFAULT, SHORT_KEY_BYTES_MAX
from raftstate.server.machine.rows import hot_rows
from raftstate.server.machine.rows.hot_rows import META_KEY, SUMS_KEY, USERS_KEY, Meta
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import (
    MACHINE_VERSION,
    Batch,
    Cancel,
    ChangeUsers,
    Close,
    Expire,
    ExpireLease,
    Fault,
    PlainItem,
    Register,
    SessionId,
)
from raftstate.server.raft.types import ConfState, Entry, EntryType


def record(state: FoundState, live: keys.Index, cluster_id: int) -> Meta:
    """Return the checkpoint's `Meta`, or a stand-in. Its revision may be too low."""
    if state.meta is not None:
        return state.meta
    rows = (*live.values(), *(row for _, row in keys.heads(state.rows[Table.CHANGES])))
    revision = max((row[keys.REVISION] for row in rows), default=1)
    return Meta(
        cluster_id=cluster_id,
        applied_index=state.applied_index,
        applied_term=0,
        revision=revision,
        machine_version=MACHINE_VERSION,
        lease_clock_ms=0,
        wall_clock_ms=0,
        digest=0,
        conf_state=ConfState(),
        members=[],
        compacted_revision=revision,
    )


def for_replay(
    state: FoundState, live: keys.Index, meta: Meta, entries: Mapping[int, Entry]
) -> tuple[dict[bytes, bytes], dict[int, Entry]]:
    """Return rows for HOT, and the entries that have the same results on them as they had."""
    rows = {key: row for key, row in state.rows[Table.HOT].items() if key == USERS_KEY}
    rows |= {META_KEY: hot_rows.meta_row(meta), SUMS_KEY: hot_rows.sums_row(keys.sums_of(live))}
    if any(len(key) > SHORT_KEY_BYTES_MAX for key in live):
        return rows, {}  # their index is in HOT, too
    # A write of a key only takes it off its lease, so the lease's times don't matter.
    leases = Counter(hot_rows.lease_key(lease) for _, _, _, _, lease, _ in live.values() if lease)
    rows |= {key: hot_rows.lease_row(key, 0, 0, count, "", 0) for key, count in leases.items()}
    sessions = _open_sessions(entries, meta.applied_index)
    for row_key in map(hot_rows.session_key, sessions):
        rows[row_key] = hot_rows.session_row(row_key, meta.lease_clock_ms, SESSION_TTL_MS_DEFAULT, 0, "")
    revision_max = meta.revision if state.meta is None else None

    def needs_lost_rows(item: PlainItem) -> bool:
        batch = _batch_of(item)
        if batch is None:
            is_expiry = isinstance(item, Expire) and item.session in sessions
            return is_expiry or isinstance(item, ExpireLease | ChangeUsers)
        session = SessionId(batch.session.index, batch.session.nonce)
        is_older = batch.HasField("session") and session.index <= meta.applied_index
        # Only the session's stored answers would show whether such a command is a retry.
        may_repeat = is_older and any(serial <= sessions.get(session, serial) for serial in _serials(batch))
        return may_repeat or _uses_lease_or_revision(batch, revision_max)

    return rows, {
        # A change of the members touches no key, and the stand-in has no members.
        index: entry
        if entry.type is EntryType.NORMAL
        else Entry(index=index, term=entry.term, type=EntryType.NORMAL, data=b"")
        for index, entry in entries.items()
        if index > meta.applied_index and not any(map(needs_lost_rows, items_in([entry])))
    }


def _open_sessions(entries: Mapping[int, Entry], last: int) -> dict[SessionId, int]:
    """Return the highest serial of each session that is open after an entry, and wholly in the log."""
    first = last + 1
    while first - 1 in entries:
        first -= 1
    sessions = {}
    for index in range(first, last + 1):
        for item in items_in([entries[index]]):
            batch = _batch_of(item)
            if isinstance(item, Register):
                sessions[SessionId(index, item.nonce)] = 0
            elif isinstance(item, Close | Expire):
                sessions.pop(item.session, None)
            elif isinstance(item, Cancel) and item.session in sessions:
                sessions[item.session] = max(sessions[item.session], item.serial)
            elif batch is not None:
                session = SessionId(batch.session.index, batch.session.nonce)
                if session in sessions:
                    sessions[session] = max([sessions[session], *_serials(batch)])
    return sessions


def _batch_of(item: PlainItem) -> CommandBatch | None:
    batch = parse_batch(item.raw) if isinstance(item, Batch) else None
    return None if isinstance(batch, Fault) else batch


def _serials(batch: CommandBatch) -> list[int]:
    return [*(command.serial for command in batch.commands), *batch.given_up]


def _uses_lease_or_revision(batch: CommandBatch, revision_max: int | None) -> bool:
    """`revision_max`: higher revisions may be numbered differently now; None: all are as they were."""
    for name, value in _fields(batch):
        if name.startswith("lease"):
            return True
        is_compared = name in ("create_revision", "mod_revision")
        if revision_max is not None and (name == "revision" or (is_compared and value > revision_max)):
            return True
    return False


def _fields(message: Message) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each field that is set, at any depth."""
    for field, value in message.ListFields():
        yield field.name, value
        if field.message_type is not None:
            for inner in [value] if isinstance(value, Message) else value:
                yield from _fields(inner)
