"""Client sessions, which make sure that a write runs only once even if it is sent twice.

A client numbers its commands with serials. A session keeps their answers from its floor up: the lowest
serial that the client still waits for.

On disk, a session has one row for itself, and one row for all answers that one item of an entry has added. So
the cost of a batch does not depend on the number of stored answers. A row is deleted once all its serials are
below the floor.

Answers stay in their rows, because they may be large, and few are ever needed. Memory has only the range of
serials of each row. A batch with new serials reads no row.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from struct import pack

import msgspec

from raftstate.errors import DataLossError
from raftstate.server.machine.commands.budget import (
    PAIR_MEMORY_BYTES,
    RESPONSE_MEMORY_BYTES,
    Budget,
    answer_pairs,
    contains_key,
)
from raftstate.server.machine.rows.hot_rows import (
    ANSWERS_END,
    ANSWERS_START,
    SESSIONS_END,
    SESSIONS_START,
    StoredAnswers,
    answers_key,
    answers_row,
    read_answers,
    read_answers_key,
    read_session,
    read_session_key,
    session_key,
    session_row,
)
from raftstate.server.machine.rows.layout import CHECKSUM_BYTES
from raftstate.server.machine.rows.tables import ReadTables, Table, WriteTables
from raftstate.server.machine.types import Answer, Code, Fault, SessionId

Results = dict[int, int | Answer]
"""Answers by serial. A plain number is a revision without further details."""


def without_pairs(answer: Answer) -> Answer:
    """Return an answer without the pairs of an erased key.

    To its client, the answer looks forgotten: the command may have run, and will never run again.
    """
    fault = Fault(
        Code.STALE,
        f"the answer to serial {answer.serial} held a key that was erased since, and is kept no more; not run"
        " now",
        "serial",
    )
    return Answer(answer.serial, answer.revision, fault)


class AnswerRow(msgspec.Struct, frozen=True, order=True, gc=False):
    """Describes a row of answers. Rows sort by their highest serial."""

    highest: int
    key: bytes
    lowest: int
    counted_bytes: int
    """Its size, plus the memory that its transactions need when they are read."""
    has_pairs: bool

    @classmethod
    def of(cls, row_key: bytes, row: bytes, answers: StoredAnswers) -> AnswerRow:
        """Describe a row that holds these answers."""
        serials = answers.serials[:]
        counted_bytes = len(row)
        has_pairs = False
        for answer in answers.answers:
            serials.append(answer.serial)
            pairs = len(answer_pairs(answer))
            has_pairs = has_pairs or pairs > 0
            # Only transactions are counted in memory. All nodes must count alike, so this can't change.
            if answer.txn is not None:
                counted_bytes += len(answer.txn.responses) * RESPONSE_MEMORY_BYTES + pairs * PAIR_MEMORY_BYTES
        return cls(max(serials), row_key, min(serials), counted_bytes, has_pairs)


@dataclass(eq=False, repr=False)
class Session:
    """One client session."""

    id: SessionId
    last_ms: int
    """The lease clock when the client was last heard from."""
    ttl_ms: int
    """The time to live, counted from then."""
    floor: int
    owner: str
    """The user that it belongs to; empty: it was opened while there were no users."""
    stored_bytes: int = 0
    """The counted size of its answer rows, including answers below the floor."""
    rows: list[AnswerRow] = field(default_factory=list)
    """A heap of its answer rows."""
    highest: int = 0
    """No higher serial has an answer."""

    @property
    def due_ms(self) -> int:
        """The lease clock at which it expires."""
        return self.last_ms + self.ttl_ms

    def rows_for(self, serials: Sequence[int]) -> list[AnswerRow]:
        """Return the rows that may have an answer to one of these serials."""
        if not serials or (lowest := min(serials)) > self.highest:
            return []
        highest = max(serials)
        return [row for row in self.rows[:] if row.lowest <= highest and lowest <= row.highest]

    def raise_floor(self, floor: int) -> list[bytes]:
        """Forget the answers below `floor`. Return the keys of the rows that contain no others."""
        self.floor = max(self.floor, floor)
        ended = []
        while self.rows and self.rows[0].highest < floor:
            row = heappop(self.rows)
            self.stored_bytes -= row.counted_bytes
            ended.append(row.key)
        return ended

    def add(self, row: AnswerRow) -> None:
        """Count an answer row for this session."""
        heappush(self.rows, row)
        self.stored_bytes += row.counted_bytes
        self.highest = max(self.highest, row.highest)

    def replace(self, old: AnswerRow, new: AnswerRow) -> None:
        """Count an answer row that replaces one with the same serials."""
        self.rows[self.rows.index(old)] = new
        self.stored_bytes += new.counted_bytes - old.counted_bytes


class Sessions:
    """All sessions, in memory, and the row changes gathered during one call of apply.

    Args:
        tables: the committed state.
        earlier: the sessions of the same state, whose last call of apply may not have been committed. Only
            the answer rows that this call changed are read then, because all rows may have gigabytes.

    Raises `DataLossError` if a row is damaged or belongs to no session.
    """

    def __init__(self, tables: ReadTables, earlier: Sessions | None = None) -> None:
        self._by_index: dict[int, Session] = {}
        self._writes: dict[bytes, bytes | None] = {}
        self._flushed: list[bytes] = []
        """The keys of the other rows that this call of apply has changed."""
        self._facts: list[bytes] = []
        self.user = ""
        """The user whose item is being applied; empty: somebody who may use every session."""
        for row_key, row in tables.scan(Table.HOT, SESSIONS_START, SESSIONS_END):
            found = read_session_key(row_key)
            self._by_index[found.index] = Session(found, *read_session(row_key, row))
        if earlier is None:
            self._load_answers(tables.scan(Table.HOT, ANSWERS_START, ANSWERS_END))
            return
        changed = {key for key in (*earlier._flushed, *earlier._writes) if key.startswith(ANSWERS_START)}
        for session in earlier._by_index.values():
            for unchanged in (each for each in session.rows if each.key not in changed):
                self._owner_of(unchanged.key).add(unchanged)
        self._load_answers((key, kept) for key in changed if (kept := tables.get(Table.HOT, key)))

    def _load_answers(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        for row_key, row in rows:
            self._owner_of(row_key).add(AnswerRow.of(row_key, row, read_answers(row_key, row)))

    def _owner_of(self, row_key: bytes) -> Session:
        owner = read_answers_key(row_key)
        session = self.get(owner)
        if session is None:
            raise DataLossError(
                f"row {row_key.hex()} of table HOT holds answers of {owner}, and there is no such session"
            )
        return session

    def __len__(self) -> int:
        return len(self._by_index)

    def get(self, id: SessionId) -> Session | None:
        """Return the session with this index and this nonce, or None."""
        session = self._by_index.get(id.index)
        return session if session is not None and session.id == id else None

    def find(self, id: SessionId) -> Session | None:
        """Do the same as `get`, but return None for a session of another user than the current one.

        A session that was opened before the cluster had users goes to the first user who uses it. `touch`
        stores that.
        """
        session = self.get(id)
        if session is None:
            return None
        session.owner = session.owner or self.user
        return session if self.user in ("", session.owner) else None

    def opened_by(self, index: int) -> bool:
        """Return whether the entry at `index` opened a session that is still open."""
        return index in self._by_index

    def due(self, clock_ms: int) -> list[SessionId]:
        """Return the sessions that have expired at `clock_ms`. Another thread may apply meanwhile."""
        return [session.id for session in list(self._by_index.values()) if session.due_ms <= clock_ms]

    def open(self, id: SessionId, clock_ms: int, ttl_ms: int) -> None:
        """Add a session. Serials start at 1, and so does its floor."""
        session = Session(id, clock_ms, ttl_ms, 1, self.user)
        self._by_index[id.index] = session
        self.touch(session, clock_ms, 0)

    def touch(self, session: Session, clock_ms: int, floor: int) -> None:
        """Record that a client was heard from, and which serials it no longer waits for."""
        session.last_ms = clock_ms
        for row_key in session.raise_floor(floor):
            self._write(row_key, None)
        row_key = session_key(session.id)
        row = session_row(row_key, session.last_ms, session.ttl_ms, session.floor, session.owner)
        self._write(row_key, row)

    def results(
        self, session: Session, serials: Sequence[int], tables: ReadTables, budget: Budget
    ) -> Results:
        """Return a session's stored answers to these serials, from its floor up, and perhaps others.

        Raises `LongApply`, `DataLossError`.
        """
        results: Results = {}
        for row in session.rows_for(serials):
            budget.add_stored(row.counted_bytes)
            stored = self._read(row, tables)
            results.update(zip(stored.serials, stored.revisions, strict=True))
            results.update((answer.serial, answer) for answer in stored.answers)
        return results and {serial: result for serial, result in results.items() if serial >= session.floor}

    def _read(self, row: AnswerRow, tables: ReadTables) -> StoredAnswers:
        found = self._writes.get(row.key) or tables.get(Table.HOT, row.key)
        if found is None:
            raise DataLossError(f"row {row.key.hex()} of table HOT is missing: it holds answers")
        return read_answers(row.key, found)

    def store(self, session: Session, entry_index: int, item: int, answers: StoredAnswers) -> None:
        """Write the answers that item number `item` of an entry added to the session."""
        session.add(self._write_answers(answers_key(session.id, entry_index, item), answers))

    def _write_answers(self, row_key: bytes, answers: StoredAnswers) -> AnswerRow:
        row = answers_row(row_key, answers)
        self._write(row_key, row)
        return AnswerRow.of(row_key, row, answers)

    def erase(self, tables: WriteTables, keys: Collection[bytes] | None, budget: Budget) -> None:
        """Remove the pairs of these keys from all stored answers; None: of all keys.

        This rewrites whole rows, including answers below the floor. Raises `LongApply`.
        """
        for session in list(self._by_index.values()):
            for row in sorted((each for each in session.rows if each.has_pairs), key=lambda each: each.key):
                budget.spend(0, row.counted_bytes)
                stored = self._read(row, tables)
                if any(contains_key(answer, keys) for answer in stored.answers):
                    kept = [
                        without_pairs(each) if contains_key(each, keys) else each for each in stored.answers
                    ]
                    rest = StoredAnswers(stored.serials, stored.revisions, kept)
                    session.replace(row, self._write_answers(row.key, rest))

    def close(self, session: Session) -> None:
        """Forget a session and its answers."""
        del self._by_index[session.id.index]
        for row in sorted(session.rows):
            self._write(row.key, None)
        self._write(session_key(session.id), None)

    def take_facts(self) -> bytes:
        """Return the data for the digest about everything done since the last call."""
        taken, self._facts = self._facts, []
        return b"".join(taken)

    def begin(self) -> None:
        """Begin a call of apply. The last one was committed."""
        self._flushed.clear()

    def take_rows(self) -> dict[bytes, bytes | None]:
        """Return the gathered rows, which the caller must write now. None: delete the row."""
        taken, self._writes = self._writes, {}
        self._flushed += taken
        return taken

    def _write(self, row_key: bytes, row: bytes | None) -> None:
        self._writes[row_key] = row
        # A row is represented by its checksum. A deletion has none.
        self._facts += (
            pack("<HB", len(row_key), row is not None),
            row_key,
            b"" if row is None else row[:CHECKSUM_BYTES],
        )
