"""Web sessions. They are named by their handles, which are of no use as cookies."""

from __future__ import annotations

from datetime import datetime
from typing import Any, ClassVar

import msgspec
from typing_extensions import override

from raftstate.errors import NotFoundError
from raftstate.models.base.filters import time_of
from raftstate.models.web_session.rows import SessionRecord, SessionRows
from raftstate.models.web_session.web_session import by_handle
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import lists
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Since, Until

KEYS = lists.named("web session")


class SessionLine(msgspec.Struct, frozen=True):
    """A session without its values. `used_at` may be up to an hour early."""

    handle: str
    owner: str | None
    created_at: datetime
    used_at: datetime
    expires_at: datetime


class Session(SessionLine, frozen=True):
    """A session with its values."""

    values: dict[str, Any]


async def sessions(
    visitor: Visitor,
    *,
    owner: Owner = "",
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[SessionLine]:
    """List web sessions. Without an owner, those that end soonest come first."""
    rows = SessionRows(visitor.store, None)
    period = lists.period_of(since, until)

    def shown(record: SessionRecord) -> SessionLine | None:
        line = _line(record)
        return line if period.has(line.used_at) else None

    await lists.prepare_owner(visitor, owner)
    return await lists.page_of_records(visitor, rows, rows.list_of(owner or None), shown, after, limit)


async def session(visitor: Visitor, *, handle: Name) -> Session:
    """Show a web session with its values."""
    line = _line(await _record(visitor, handle))
    values = await by_handle(SessionRows(visitor.store, None), handle, None)
    return Session(**msgspec.structs.asdict(line), values=dict(values or {}))


def session_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the keys that `session` shows."""
    return [span_of(SessionRows(visitor.store, None).key_of(arguments.handle))]


def _line(record: SessionRecord) -> SessionLine:
    return SessionLine(
        record.id, record.owner, *map(time_of, (record.created_ms, record.used_ms, record.until_ms))
    )


async def _record(visitor: Visitor, handle: str) -> SessionRecord:
    record = await SessionRows(visitor.store, None).get(handle)
    if record is None:
        raise NotFoundError(f"there is no session {handle!r:.80}; it may have ended", field="handle")
    return record


class EndSession(Action, frozen=True):
    """End a web session."""

    handle: Name

    label: ClassVar = "End session"
    what: ClassVar = "ended the session"
    then: ClassVar = Subject("sessions", {})

    @property
    @override
    def subject(self) -> Subject:
        return Subject("session", {"handle": self.handle})

    @override
    def owned_keys(self, visitor: Visitor) -> Span:
        return session_keys(visitor, self)[0]

    @override
    async def will(self, visitor: Visitor) -> str:
        owner = (await _record(visitor, self.handle)).owner
        who = f" “{owner}” will be logged out in that browser." if owner else ""
        return f"The session {self.handle} will be deleted with all its values.{who} This can't be undone."

    @override
    async def do(self, visitor: Visitor) -> None:
        await SessionRows(visitor.store, None).end(self.handle)
