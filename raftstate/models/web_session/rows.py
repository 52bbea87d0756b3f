"""The rows of web sessions.

    ("web session", "record", handle)             the session, until it ends
    ("web session", "record", handle, key)        a value
    ("web session", "owner", owner, handle)       the list of an owner's sessions
    ("web session", "until", deadline, handle)    the list of all sessions

An id is a handle followed by a secret. The record has only the hash of the secret, so nobody can make a
cookie from what is stored. A login changes the secret and moves no row.

Values come right after their record, so one request reads everything. Writers of different keys never meet.
An ended session leaves no mark: a late request compares the record that it has read.
"""

from __future__ import annotations

import hashlib
import re
from base64 import b32encode
from collections.abc import AsyncIterator, Sequence
from functools import partial
from secrets import token_bytes
from typing import NamedTuple

from raftstate.models.base import records
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.change import Change, commit
from raftstate.models.base.expiring import Expiring
from raftstate.models.base.records import ListRow, Record
from raftstate.models.base.scan import scan
from raftstate.models.base.store import (
    SHORT_RANGE_ROWS,
    Row,
    Store,
    Timeout,
    compare_clocks,
    is_moving,
    range_many,
    refuse_missing_keys,
)
from raftstate.models.base.tuples import unpack
from raftstate.protocol.operations import Delete

HANDLE_LENGTH = 14
"""In characters of 5 bits."""
SECRET_LENGTH = 26
"""In the same characters. With the handle, it fits the 40 characters that Django's tables have for an id."""
_LETTERS = re.compile("[a-z2-7]*")


class SessionRecord(Record, frozen=True, omit_defaults=True):
    """A session without its values. `id` is its handle."""

    secret_hash: bytes = b""
    owner: str | None = None
    created_ms: int = 0
    used_ms: int = 0
    """When the deadline was last written."""
    keep_ms: int = 0
    schema: int = 0
    """How many migrations the values have been through."""
    issued_ms: int = 0
    """When the visitor last got a cookie with the id; 0: at `created_ms`."""
    emptied_hash: bytes = b""
    """The `secret_hash` from before the session was first emptied; see `SessionRequest.change_id`. It opens
    nothing. Any other change of the id resets it.
    """


class StoredSession(NamedTuple):
    """A session at one revision. `rows`: by the keys of the session."""

    record: SessionRecord
    rows: dict[str, Row]


def random_token(length: int) -> str:
    """Return a handle or a secret."""
    return b32encode(token_bytes(length)).decode().lower()[:length]


def is_token(text: str, length: int) -> bool:
    """Return whether `random_token` may have made a text."""
    return len(text) == length and _LETTERS.fullmatch(text) is not None


def hashed(secret: str) -> bytes:
    """Return what is stored of a secret. It is random, so a fast hash is enough."""
    return hashlib.blake2b(secret.encode(), digest_size=20).digest()


def _lists(store: Store, record: SessionRecord) -> list[ListRow]:
    return [("owner", owner_component(record.owner, "session", store))] if record.owner else []


class SessionRows(Expiring[SessionRecord]):
    """All sessions of a store. `timeout` is for each request."""

    def __init__(self, store: Store, timeout: Timeout) -> None:
        super().__init__(store, "web session", SessionRecord, timeout, partial(_lists, store))

    async def read(self, handle: str) -> StoredSession | None:
        """Return a session, even if it has expired; None: there is none."""
        key = self.key_of(handle)
        rows = [row async for row in scan(self.store, key, key + b"\xff", at_once=True, timeout=self.timeout)]
        return self._session_in(key, rows)

    async def read_many(self, handles: Sequence[str]) -> list[StoredSession | None]:
        """Do the same as `read` for each handle. Small sessions share one request."""
        keys = [*map(self.key_of, handles)]
        spans = [(key, key + b"\xff") for key in keys]
        pages = await range_many(self.store, spans, limit=SHORT_RANGE_ROWS, timeout=self.timeout)
        return [
            await self.read(handle) if page.more else self._session_in(key, page.kvs)
            for handle, key, page in zip(handles, keys, pages, strict=True)
        ]

    def _session_in(self, key: bytes, rows: Sequence[Row]) -> StoredSession | None:
        if not rows or rows[0].key != key:
            return None
        values = {str(unpack(row.key[len(key) :])[0]): row for row in rows[1:]}
        return StoredSession(self.decode(rows[0].value, rows[0].mod_revision), values)

    def list_of(self, owner: str | None) -> tuple[bytes, bytes]:
        """Return the interval that lists the sessions of an owner; None: all that have not expired."""
        if owner is None:
            return self.key("until", records.earlier_ms(self.store)), self.span("until")[1]
        return self.span("owner", owner_component(owner, "session", self.store))

    async def living(self, owner: str | None) -> AsyncIterator[SessionRecord]:
        """Yield the sessions of an owner; None: all, those that end soonest first.

        A session is listed while either clock holds it valid, so that a logout everywhere reaches it.
        """
        await compare_clocks(self.store, self.timeout)
        span = self.list_of(None if await is_moving(self.store, self.timeout) else owner)
        is_empty = True
        async for record in self.listed(*span, timeout=self.timeout):
            if not record.is_expired(self.store) and owner in (None, record.owner):
                is_empty = False
                yield record
        if owner is not None and is_empty:
            await refuse_missing_keys(self.store, self.timeout)

    def removal(self, record: SessionRecord) -> Change:
        """Return the change that deletes a session with its values."""
        start, end = self.span("record", record.id)
        return self.change(record, None) + Change((), (Delete(start, range_end=end),))

    async def end(self, handle: str) -> bool:
        """Delete a session. Return whether there was one."""

        async def prepare() -> Change:
            record = await self.stored(handle, timeout=self.timeout)
            return Change() if record is None else self.removal(record)

        return bool(await commit(self.store, prepare, timeout=self.timeout))


async def clear_sessions(store: Store, timeout: Timeout) -> int:
    """Delete all expired sessions, and return their number."""
    return await SessionRows(store, timeout).clear_expired()
