"""Web sessions: what a site remembers about a visitor between requests.

They have nothing to do with the client sessions in which the store applies each write once.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from types import EllipsisType, TracebackType
from typing import Self

from raftstate._util.sync_wrapper import Run
from raftstate.errors import InvalidArgumentError
from raftstate.models.base.arguments import owner_component, plain_owner
from raftstate.models.base.filters import time_of
from raftstate.models.base.names import in_batches
from raftstate.models.base.store import Store, Timeout
from raftstate.models.codec.migrations import Migrations
from raftstate.models.web_session.contents import Contents
from raftstate.models.web_session.request import SessionRequest
from raftstate.models.web_session.rows import SessionRows, StoredSession

_KEEP_S_MAX = 100 * 365 * 86_400


class _Session(Contents):
    """The part of a session that sends nothing."""

    def __init__(self, session_request: SessionRequest) -> None:
        super().__init__()
        self._request = session_request

    @property
    def _loaded_request(self) -> SessionRequest:
        self._check_open()
        return self._request

    @property
    def id(self) -> str:
        """The secret text for the visitor's cookie. Read it after the save, since a login changes it. Empty
        for a session from a list.
        """
        session_request = self._loaded_request
        return session_request.handle + session_request.secret if session_request.secret else ""

    @property
    def handle(self) -> str:
        """The name of the session in lists and logs. It is of no use as a cookie."""
        return self._loaded_request.handle

    @property
    def owner(self) -> str | None:
        """The user who has logged in; None: nobody."""
        return self._loaded_request.owner

    @property
    def stored(self) -> bool:
        """Whether the session was read from the store, or saved to it."""
        return self._loaded_request.record is not None

    @property
    def created_at(self) -> datetime | None:
        """When it was first saved; None: not yet."""
        record = self._loaded_request.record
        return None if record is None else time_of(record.created_ms)

    @property
    def used_at(self) -> datetime | None:
        """When it was last used, to a hundredth of `keep` or an hour; None: it is not stored."""
        record = self._loaded_request.record
        return None if record is None else time_of(record.used_ms)

    @property
    def expires_at(self) -> datetime | None:
        """When it ends unless it is used again; None: it is not stored."""
        record = self._loaded_request.record
        return None if record is None else time_of(record.until_ms)

    def log_in(self, owner: str) -> None:
        """Give the session an owner and a new id. The next save writes both, and the old id is then dead.

        The values stay. But if the session had another owner, it ends, and this becomes a new, empty one.

        Raises:
            InvalidArgumentError: the owner is empty or not a str.
        """
        owner_component(owner, "session")
        self._loaded_request.log_in(plain_owner(owner), self)

    def clear(self) -> None:
        """Remove all values, and log out: if the session has an owner, the next save ends it, and this
        becomes a new, empty one.
        """
        if self.owner is None:
            super().clear()
        else:
            self._request.log_out(self)


class AsyncWebSession(_Session):
    """A visitor's session: a dict that `async with` reads at its start, and saves at its end unless the block
    raises. `AsyncClient.session` makes it. Each request needs one of its own.

    Keys are stored as text. Values are whatever a checkpoint can hold; an enum, or a subclass of str, int,
    dict or list, is stored as its plain value.

    A key has up to 400 bytes. As with JSON, a number as key comes back as text. A visitor can never choose
    the id. The handle is the id's first 14 characters.

    To tell `+= 1` from `= 7`, `session["n"]` returns a subclass of int or float. If a library needs the exact
    type, as msgspec does, pass `int(session["n"])`.

    To save writes, a session can outlive `keep` by 1 %, and by an hour at most. A change of leader doesn't
    affect its expiry.
    """

    async def __aenter__(self) -> Self:
        await self._request.load(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            await self.save()

    async def save(self) -> bool:
        """Write what has changed, in one step, merged with what other requests have saved meanwhile.

        A new session without values and without an owner is not stored.

        Returns:
            False if the changes were not written, because the session has ended meanwhile, or a login has
            changed its id. A save that has nothing to write returns True even then.

        Raises:
            InvalidArgumentError: a value can't be stored, or too much has changed for one transaction.
            FailedPreconditionError: a program with more migrations has saved the session; or the result would
                depend on an earlier save whose outcome is unknown.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        return await self._request.save(self)

    async def end(self) -> bool:
        """Log out: delete the session at once. No request that is still under way can bring it back. This
        object becomes a new, empty session.

        Returns:
            Whether the session was still stored.
        """
        return await self._request.end(self)

    async def delete(self) -> bool:
        """The same as `end`, under the name that all models have."""
        return await self.end()


class WebSession(_Session):
    """A session for threads; see `AsyncWebSession`. `Client.session` makes it."""

    def __init__(self, inner: AsyncWebSession, run: Run) -> None:
        super().__init__(inner._request)
        self._run = run
        if inner._is_open:
            self._fill(inner._saved)

    def __enter__(self) -> Self:
        self._run(self._request.load(self))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.save()

    def save(self) -> bool:
        """Write what has changed; see `AsyncWebSession.save`."""
        return self._run(self._request.save(self))

    def end(self) -> bool:
        """Log out; see `AsyncWebSession.end`."""
        return self._run(self._request.end(self))

    def delete(self) -> bool:
        """The same as `end`, under the name that all models have."""
        return self.end()


def session(
    store: Store,
    id: str | None,
    keep: float | timedelta,
    migrations: Migrations | None,
    timeout: Timeout,
) -> AsyncWebSession:
    """Return a session that is not read yet; see `ModelCalls.session`."""
    if id is not None and not isinstance(id, str):
        raise InvalidArgumentError(
            f"a session's id must be the text of its cookie, or None; got a {type(id).__name__}", field="id"
        )
    keep_s = keep.total_seconds() if isinstance(keep, timedelta) else keep
    if not isinstance(keep_s, int | float) or isinstance(keep_s, bool) or not 0 < keep_s <= _KEEP_S_MAX:
        raise InvalidArgumentError(
            f"keep must be a timedelta or a number of seconds, above 0 and up to 100 years; got {keep!r:.80}",
            field="keep",
        )
    session_request = SessionRequest(
        SessionRows(store, timeout), id or "", round(keep_s * 1_000), _check_migrations(migrations)
    )
    return AsyncWebSession(session_request)


async def sessions(
    store: Store, owner: str | EllipsisType, migrations: Migrations | None, timeout: Timeout
) -> AsyncIterator[AsyncWebSession]:
    """Yield sessions with their values; see `ModelCalls.sessions`."""
    rows = SessionRows(store, timeout)
    migrations = _check_migrations(migrations)
    if owner is not ...:
        owner_component(owner, "session")
    async for batch in in_batches(rows.living(None if owner is ... else owner)):
        for found in await rows.read_many([record.id for record in batch]):
            listed = _without_id(rows, found, migrations)
            if listed is not None:
                yield listed


async def by_handle(rows: SessionRows, handle: str, migrations: Migrations | None) -> AsyncWebSession | None:
    """Return a session with its values, and without its id; None: it has ended."""
    return _without_id(rows, await rows.read(handle), migrations)


def _without_id(
    rows: SessionRows, found: StoredSession | None, migrations: Migrations | None
) -> AsyncWebSession | None:
    if found is None or found.record.is_expired(rows.store):
        return None
    listed = AsyncWebSession(SessionRequest(rows, "", found.record.keep_ms, migrations))
    listed._request.take(found, listed)
    return listed


def _check_migrations(migrations: Migrations | None) -> Migrations | None:
    if migrations is None or (isinstance(migrations, list | tuple) and all(map(callable, migrations))):
        return migrations
    raise InvalidArgumentError(
        f"migrations must be a list of functions, got {migrations!r:.80}", field="migrations"
    )
