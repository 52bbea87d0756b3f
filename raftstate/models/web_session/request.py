"""Reads a web session for one request, and saves what the request has changed.

A session's id consists of a *handle*, which names its rows, and a *secret*; see `rows`. A login or a logout
changes the secret, so a concurrent request notices them when it saves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext
from hmac import compare_digest
from typing import Any

from msgspec.structs import replace

from raftstate.errors import (
    FailedPreconditionError,
    InvalidArgumentError,
    NeededKeyMissingError,
    RaftstateError,
)
from raftstate.models.base import records
from raftstate.models.base.change import Change, commit, unmoved
from raftstate.models.base.middleware import send
from raftstate.models.base.store import Row, clocks_of
from raftstate.models.base.tuples import pack
from raftstate.models.base.turns import Turn
from raftstate.models.codec import codec
from raftstate.models.codec.migrations import Migrations, check_schema
from raftstate.models.web_session.contents import Contents, Write
from raftstate.models.web_session.rows import (
    HANDLE_LENGTH,
    SECRET_LENGTH,
    SessionRecord,
    SessionRows,
    StoredSession,
    hashed,
    is_token,
    random_token,
)
from raftstate.protocol.clocks import without_deadlines
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Get, Put

_SLACK_MS_MAX = 3_600_000


def _only_removes(old: SessionRecord | None, new: SessionRecord, writes: dict[str, Write]) -> bool:
    """Return whether a save sets no deadline, owner or value. A logout is one."""
    if old is None or new.until_ms != old.until_ms or new.owner not in (None, old.owner):
        return False
    return all(write.raw is None for write in writes.values())


class SessionRequest:
    """The state of a session within one request: its id, owner and record. `Contents` has the values.

    Args:
        rows: all sessions.
        id: what the visitor has sent, which may be anything.
        keep_ms: how long the session lives after this request.
        migrations: see `ModelCalls.session`.
    """

    def __init__(self, rows: SessionRows, id: str, keep_ms: int, migrations: Migrations | None) -> None:
        self.rows = rows
        self.keep_ms = keep_ms
        self.migrations = migrations
        id = id if is_token(id, HANDLE_LENGTH + SECRET_LENGTH) else ""
        self.handle = id[:HANDLE_LENGTH]
        self.secret = id[HANDLE_LENGTH:]
        """Empty if the session comes from a list."""
        self.owner: str | None = None
        self.record: SessionRecord | None = None
        """As it was last read or written; None: the session is not stored."""
        self._seen: dict[str, Row] = {}
        """The value rows as they were last read. A save that finds them changed tries again."""
        self.has_new_secret = False
        """Whether the next save changes the id."""
        self._is_emptied = False
        """Whether the secret is new only because the last key was removed; see `change_id`."""
        self._blocked_keys: set[str] | None = None
        """The keys that this request must not write, because another request has emptied the session: those
        that it removed, and those set since. None: nobody has emptied it.
        """
        self._has_ended = False
        """Whether the last attempt to save has found the session gone, as after another request's logout."""
        self.is_logging_out = False
        """Whether the store has yet to learn of a logout."""
        self.is_reissued = False
        """Whether the visitor gets the cookie again, which the next save notes."""
        self._abandoned = ""
        """The handle of the session before a logout or another owner's login. The next save ends it."""
        self._overdue = ""
        """The handle of the visitor's session, if it has ended by this clock. It may be valid elsewhere."""
        self._unconfirmed: list[tuple[str, Write]] = []
        """The writes of saves whose outcome is unknown, until a save succeeds."""

    async def load(self, contents: Contents) -> None:
        """Read the session. If it is unknown or has ended, begin a new one."""
        found = await self.rows.read(self.handle) if self.handle else None
        if found is None or not self._matches_secret(found.record):
            self.begin(contents)
        elif found.record.is_overdue:
            self._overdue = self.handle
            self.begin(contents)
        else:
            self.take(found, contents)

    def take(self, found: StoredSession, contents: Contents) -> None:
        """Use a session that was read. Raises FailedPreconditionError if a later program has saved it."""
        contents._fill(self._migrate_values(found))
        self.record, self._seen = found
        self._unconfirmed = []
        self._blocked_keys = None
        self.handle = found.record.id
        self.owner = found.record.owner
        self.has_new_secret = False

    def begin(self, contents: Contents) -> None:
        """Begin a new, empty session. Its id is never one that a visitor has chosen."""
        contents._fill({})
        self._take_new_id()
        self.owner = None

    def _take_new_id(self) -> None:
        self.handle = random_token(HANDLE_LENGTH)
        self.secret = random_token(SECRET_LENGTH)
        self.record = None
        self._seen = {}
        self._unconfirmed = []
        self.has_new_secret = False
        self._blocked_keys = None

    def _matches_secret(self, record: SessionRecord) -> bool:
        return not self.secret or compare_digest(record.secret_hash, hashed(self.secret))

    def log_in(self, owner: str | None, contents: Contents) -> None:
        """Change the id and the owner, as of the next save."""
        if self.owner not in (None, owner):
            self._abandon(contents)
        self.owner = owner
        self.change_id()

    def change_id(self, *, is_emptied: bool = False) -> None:
        """Change the id, as of the next save.

        `is_emptied`: the last key was removed, which may be a logout or just a flash message. Then requests
        that are under way can still save, but neither bring the removed keys back nor learn the new id.
        Nor do they overwrite a value, which may be the next visitor's.
        """
        self._is_emptied = is_emptied
        self.secret = random_token(SECRET_LENGTH)
        self.has_new_secret = True

    def log_out(self, contents: Contents) -> None:
        """Begin a new session. `finish_logout` or the next save deletes the old one."""
        self.is_logging_out = True
        self._abandon(contents)

    async def finish_logout(self) -> bool:
        """Delete the session that `log_out` has left, if any. Return whether it was still stored."""
        if not self.is_logging_out:
            return False
        if self._overdue:
            await self.rows.end(self._overdue)
        was_there = await self._end_abandoned()
        self.is_logging_out = bool(self._abandoned)
        return was_there

    async def end(self, contents: Contents) -> bool:
        """Delete the session, and begin a new one. Return whether it was still stored."""
        if not contents._is_open:
            await self.load(contents)
        self.log_out(contents)
        return await self.finish_logout()

    def _abandon(self, contents: Contents) -> None:
        if self.record is not None:
            self._abandoned = self.handle
        self.begin(contents)

    async def _end_abandoned(self) -> bool:
        handle = self._abandoned
        was_there = bool(handle) and await self.rows.end(handle)
        if self._abandoned == handle:  # else another task of this request has logged out meanwhile
            self._abandoned = ""
        return was_there

    def is_unchanged(self, contents: Contents) -> bool:
        """Return whether the session is stored, and this request has no values to write."""
        return self.record is not None and not self._unconfirmed and not contents._writes()

    async def save(self, contents: Contents, *, even_empty: bool = False) -> bool:
        """Write what has changed. Return False, and write nothing, if the session has ended meanwhile."""
        contents._check_open()
        await self.finish_logout()
        handle = self.handle
        writes = contents._writes()
        if not all(name in writes and writes[name].may_follow(it) for name, it in self._unconfirmed):
            raise FailedPreconditionError(
                "an earlier save of this session may have been done, though it failed; open the session again"
            )
        if self.record is None:
            if not writes and self.owner is None and not even_empty:
                return True
            await self._end_abandoned()
            await self.rows.clear_some()
        elif writes and self.record.schema < len(self.migrations or ()):
            await commit(self.rows.store, self._prepare_migration, timeout=self.rows.timeout)
        if self.handle != handle:
            return False  # another task of this request has logged out
        with Turn(self.rows.store, self.rows.timeout) as turn:
            is_written = await self._write(writes, contents._saved, turn)
        if is_written:
            self._unconfirmed = []
            contents._note_saved(writes)
            return True
        if not await self._has_lost_a_race_for_the_id():
            return False
        self._take_new_id()
        contents._forget_saved(keeps_values=not self._has_ended)
        return await self.save(contents, even_empty=even_empty)

    async def _has_lost_a_race_for_the_id(self) -> bool:
        """Return whether a failed save has a login that is still valid, as when a form was sent twice.

        The browser may keep the cookie of either request. So the loser gets a copy of the session. If that
        has ended, it gets only the values that it has set itself.
        """
        old = self.record
        if not self.has_new_secret or self._is_emptied:
            return False
        return old is None or old.owner is None or await self.may_copy_login(old)

    async def may_copy_login(self, old: SessionRecord) -> bool:
        """Return whether the loser of a race keeps the login that it has read. Its cookie may be stolen."""
        return False

    async def _write(self, writes: dict[str, Write], known: Collection[str], turn: Turn) -> bool:
        """Commit the writes, merged with those of other requests. False: the session has ended."""
        handle = self.handle
        key = self.rows.key_of(handle)
        keys = {name: key + pack((name,)) for name in writes}
        changes_owner = self.record is None or self.owner != self.record.owner
        while True:
            old = self.record
            if self._blocked_keys is not None:  # another request has emptied the session
                if self.has_new_secret or changes_owner:
                    return False
                self.is_reissued = False  # the old cookie would replace the new one
            writes, compared = self._filter_writes(writes, known)
            if writes and old is not None:
                check_schema(f"session {old.id}", old.schema, self.migrations)
            new = self._next_record(old, changes_owner)
            if new is old and not writes:
                return True
            if old is not None and old.is_overdue and not new.is_overdue:
                # Lists skip expired sessions, so a "log out everywhere" may have missed it. Don't revive it.
                fresh = await self.rows.get(self.handle, timeout=self.rows.timeout)
                if not self._catch_up(old, fresh, known):
                    return False
                continue  # other requests have kept it alive
            if old is not None and new is old:  # only values change
                change = Change((where(key).mod_revision == old.revision,))
            else:
                change = self.rows.change(old, new)
            change += Change(tuple(unmoved(keys[name], self._seen.get(name)) for name in compared))
            for name, write in writes.items():
                row = self._seen.get(name)
                raw = write.apply_to(row.value if row else None) if old else write.raw
                change += Change((), (Delete(keys[name]) if raw is None else Put(keys[name], raw),))
            try:
                change = await self._with_owner(change, old, new, writes)
                with without_deadlines() if _only_removes(old, new, writes) else nullcontext():
                    revision, found = await self._send(change, [key, *map(keys.__getitem__, compared)], turn)
            except NeededKeyMissingError:
                return False  # its owner was forgotten
            except (RaftstateError, asyncio.CancelledError) as error:
                if old is not None and not (isinstance(error, RaftstateError) and error.definite):
                    self._unconfirmed += writes.items()
                raise
            if self.handle != handle:
                return False  # another task of this request has logged out
            if revision:
                self.record = old if new is old else replace(new, revision=revision)
                self.owner = new.owner
                self.has_new_secret = False
                return True
            # Another request has saved first. Take over what it wrote, and try again.
            head, *rows = found
            fresh = None if head is None else self.rows.decode(head.value, head.mod_revision)
            if old is None and fresh is not None and self._matches_secret(fresh):
                raise FailedPreconditionError(
                    "an earlier save of this new session was done, though it failed; open the session again"
                )
            if old is None or not self._catch_up(old, fresh, known):
                return False
            self._seen = {name: row for name, row in self._seen.items() if name not in compared}
            self._seen |= {name: row for name, row in zip(compared, rows, strict=True) if row is not None}

    async def _send(self, change: Change, keys: list[bytes], turn: Turn) -> tuple[int, Sequence[Row | None]]:
        """Return the revision of a change. If another request was first, return 0, and the rows of `keys`."""
        store = self.rows.store
        timeout = self.rows.timeout
        if await turn.is_outrun(change.compares, change.operations):
            return 0, await store.get_many(keys, timeout=timeout)
        done = await send(store, change, timeout, [*map(Get, keys)])
        return (done.revision, ()) if done.succeeded else (0, done.responses)

    def _filter_writes(
        self, writes: dict[str, Write], known: Collection[str]
    ) -> tuple[dict[str, Write], list[str]]:
        """Return the writes that may be made, and the keys whose rows must still be as they were seen."""
        merged = {name for name, write in writes.items() if write.start is not None}
        if self._blocked_keys is None:
            return writes, sorted(merged)
        added = writes.keys() - merged - set(known)
        self._blocked_keys |= added & self._seen.keys()
        allowed = {name: write for name, write in writes.items() if name not in self._blocked_keys}
        return allowed, sorted((merged | added) - self._blocked_keys)

    def _catch_up(self, old: SessionRecord, fresh: SessionRecord | None, known: Collection[str]) -> bool:
        """Go on with a newer record, unless it shows a logout or a login. `known`: the keys seen so far."""
        self._has_ended = fresh is None
        if fresh is None or fresh.id != self.handle:
            return False
        if fresh.secret_hash != old.secret_hash:
            if fresh.emptied_hash != (old.emptied_hash or old.secret_hash):
                return False
            self._blocked_keys = {*known, *(self._blocked_keys or ())}
        self.record = fresh
        return True

    async def _with_owner(
        self, change: Change, old: SessionRecord | None, new: SessionRecord, written: Collection[str]
    ) -> Change:
        """Return the change, encrypted for the session's owner. A login also re-encrypts earlier values."""
        encryption = self.rows.store.encryption
        timeout = self.rows.timeout
        if encryption is None or await encryption.phase(timeout) == "announced":
            return change
        has_same_owner = old is not None and old.owner == new.owner
        found = None if old is None or has_same_owner else await self.rows.read(self.handle)
        if found is not None:
            puts = [Put(row.key, row.value) for name, row in found.rows.items() if name not in written]
            changed = {each.key for each in change.operations}
            puts += (each for each in self.rows.change(None, new).operations if each.key not in changed)
            change += Change(self._unchanged_compares(found), tuple(puts))
        return change.owned_by(await encryption.owner(new.owner, timeout, returns=not has_same_owner))

    def _unchanged_compares(self, found: StoredSession) -> tuple[Any, ...]:
        """Return compares that hold while the values of a session are as they were read."""
        key = self.rows.key_of(self.handle)
        newest = max([found.record.revision, *(row.mod_revision for row in found.rows.values())])
        none_added = where(key, range_end=key + b"\xff").mod_revision < newest + 1
        return none_added, *(unmoved(row.key, row) for row in found.rows.values())

    def _next_record(self, old: SessionRecord | None, changes_owner: bool) -> SessionRecord:
        """Return the record to write, or `old` if that will do."""
        now = records.now_ms()
        new = old or SessionRecord(self.handle, created_ms=now, schema=len(self.migrations or ()))
        if old is None or self.has_new_secret:
            emptied_hash = (new.emptied_hash or new.secret_hash) if self._is_emptied else b""
            new = replace(new, secret_hash=hashed(self.secret), emptied_hash=emptied_hash)
        if old is not None and (self.has_new_secret or self.is_reissued):
            new = replace(new, issued_ms=now)
        if changes_owner:
            new = replace(new, owner=self.owner)
        keep_ms = self.keep_ms
        # Reading a session from a list does not count as a use by its visitor.
        needs_renewal = self.secret and (new.until_ms < now + keep_ms or keep_ms != new.keep_ms)
        if old is None or (needs_renewal and not clocks_of(self.rows.store).is_over_limit):
            new = replace(new, until_ms=self.deadline(now, keep_ms), used_ms=now, keep_ms=keep_ms)
        return new

    def deadline(self, now_ms: int, keep_ms: int) -> int:
        """Return the deadline to write. It is a little late, so that most requests need not move it."""
        return now_ms + keep_ms + min(keep_ms // 100, _SLACK_MS_MAX)

    # ---- migrations

    def _migrate_values(self, found: StoredSession) -> dict[str, bytes]:
        """Return the encoded values, after applying the migrations that the session has not had yet."""
        raws = {name: row.value for name, row in found.rows.items()}
        if self.migrations is None or found.record.schema == len(self.migrations):
            return raws
        check_schema(f"session {found.record.id}", found.record.schema, self.migrations)
        values: Any = {name: codec.decode(raw) for name, raw in raws.items()}
        for migrate in self.migrations[found.record.schema :]:
            values = migrate(values)
            if not isinstance(values, Mapping):
                raise InvalidArgumentError(
                    f"a migration of sessions must return a dict, got {values!r:.80}", field="migrations"
                )
        checked = Contents()
        checked._fill({})
        checked.update(values)
        return {name: checked._encode(name, value) for name, value in checked.items()}

    async def _prepare_migration(self) -> Change:
        """Return the change that stores the migrated session. It is empty if another request has done so."""
        found = await self.rows.read(self.handle)
        schema = len(self.migrations or ())
        if found is None or found.record.schema >= schema:
            return Change()
        raws = self._migrate_values(found)
        key = self.rows.key_of(self.handle)
        deletes = (Delete(row.key) for name, row in found.rows.items() if name not in raws)
        puts = (Put(key + pack((name,)), raw) for name, raw in raws.items())
        record = self.rows.change(found.record, replace(found.record, schema=schema))
        change = record + Change(self._unchanged_compares(found), (*deletes, *puts))
        return await self._with_owner(change, found.record, found.record, ())
