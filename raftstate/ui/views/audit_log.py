"""The audit log of the web UI: a note for each action of an operator. Notes are records, kept for 90 days.

    ("ui note", "record", id)                 a note
    ("ui note", "all", -time, id)             lists all
    ("ui note", "about", subject, -time, id)  lists those about one object

A note holds none of an object's contents, but its reason may speak of a person. So on an encrypted store it
has the owner of its object, and `forget` takes it along.

One right covers the keys of all notes, so the store can't filter them. This module leaves out the notes about
objects that the visitor may not read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from typing import Literal

import msgspec
from msgspec.structs import replace

from raftstate.errors import ConflictError, PermissionDeniedError, RaftstateError
from raftstate.models.agent.rows import AgentRows
from raftstate.models.base.change import Change, commit
from raftstate.models.base.expiring import Expiring
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import ListRow, Record, id_component, now_ms
from raftstate.models.base.tuples import Element, prefix_range
from raftstate.models.conversation.keys import component
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views.lists import LIMIT, After, Limit, Page, named, page_of_records

KEYS = named("ui note")
_KEEP_MS = 90 * 86_400_000

Outcome = Literal["done", "refused", "unknown"]


class Subject(msgspec.Struct, frozen=True):
    """An object, by the view that shows it and that view's arguments."""

    view: str
    arguments: dict[str, str]

    @property
    def component(self) -> Element:
        """Its name in keys."""
        return id_component(msgspec.json.encode([self.view, *self.arguments.values()]).decode(), "note")


class Note(msgspec.Struct, frozen=True):
    """Somebody has stepped in.

    `what`: what they did. `outcome` is "unknown" while it is under way, and stays so if the answer was lost.
    """

    at: datetime
    who: str
    what: str
    why: str
    outcome: Outcome
    subject: Subject


class _Stored(Record, frozen=True, kw_only=True):
    at_ms: int
    who: str
    what: str
    why: str
    outcome: Outcome
    subject: Subject

    def shown(self) -> Note:
        return Note(time_of(self.at_ms), self.who, self.what, self.why, self.outcome, self.subject)


def _lists(note: _Stored) -> list[ListRow]:
    return [("all", -note.at_ms), ("about", note.subject.component, -note.at_ms)]


class _Rows(Expiring[_Stored]):
    def __init__(self, visitor: Visitor) -> None:
        super().__init__(visitor.store, "ui note", _Stored, None, _lists)
        # With copies, a list takes one read, and a page that watches it hears of each outcome.
        self._copied = ("all", "about")


async def noted(
    visitor: Visitor,
    id: str,
    owner: str | None,
    subject: Subject,
    what: str,
    why: str,
    do: Callable[[], Awaitable[str | None]],
) -> Note:
    """Do something, and return its note. Raises ConflictError if a note with this id may have been done.

    The note is written first, so nothing is ever done without one. One commit for both would not do for
    large changes, such as a fork. `do` may return words that the note adds to `what`.
    """
    rows = _Rows(visitor)
    now = now_ms()
    who = visitor.name
    note = _Stored(
        id, now + _KEEP_MS, at_ms=now, who=who, what=what, why=why, outcome="unknown", subject=subject
    )

    async def write(outcome: Outcome) -> None:
        async def prepare() -> Change:
            old = await rows.stored(id)
            if outcome == "unknown" and old is not None and old.outcome != "refused":
                state = "was done" if old.outcome == "done" else "may have been done"
                raise ConflictError(f"this {state} already, and is not done a second time")
            return rows.change(old, replace(note, outcome=outcome)).owned_by(owner)

        await commit(visitor.store, prepare)

    async def record_outcome(outcome: Outcome) -> Note:
        # If this fails, the note stays "unknown". The visitor must still hear what came of the change.
        with suppress(RaftstateError):
            await write(outcome)
        return replace(note, outcome=outcome).shown()

    try:
        await rows.clear_some()
        await write("unknown")
    except PermissionDeniedError:
        raise PermissionDeniedError(
            rf"to step in, user {who} needs the right to keep a note of it: rw \x07ui note\x00"
        ) from None
    try:
        remark = await do()
    except RaftstateError as error:
        if error.definite:
            await record_outcome("refused")
        raise
    if remark:
        note = replace(note, what=f"{what}, {remark}")
    return await record_outcome("done")


async def notes(visitor: Visitor, *, after: After = "", limit: Limit = LIMIT) -> Page[Note]:
    """List the operators' actions of the last 90 days, the newest first, on objects that you may read."""
    return await _page(visitor, _Rows(visitor).span("all"), after, limit)


async def notes_about(visitor: Visitor, subject: Subject) -> list[Note]:
    """Return the newest notes about an object; none if the visitor may not read notes."""
    return (await _page(visitor, span_about(visitor, subject), "", LIMIT)).items


def span_about(visitor: Visitor, subject: Subject) -> Span:
    """Return the span of an object's notes. Each new note writes a key in it."""
    return _Rows(visitor).span("about", subject.component)


async def _page(visitor: Visitor, span: Span, after: str, limit: int) -> Page[Note]:
    def shown(note: _Stored) -> Note | None:
        needed = _keys_of(visitor, note.subject)
        return note.shown() if all(each in visitor.readable(each) for each in needed) else None

    return await page_of_records(visitor, _Rows(visitor), span, shown, after, limit)


def _keys_of(visitor: Visitor, subject: Subject) -> list[Span]:
    """Return the keys that a visitor must be allowed to read, to see the notes about an object."""
    match subject.view, subject.arguments:
        case "job" | "jobs", {"queue": queue}:
            return [named("queue", queue)]
        case "workflow", {"name": name}:
            return [prefix_range(CheckpointRows(visitor.store, name).prefix)]
        case "agent", {"name": name}:
            return [span_of(AgentRows(visitor.store).key_of(name))]
        case "conversation", {"name": name}:
            return [named("conversation", component(name, "conversation"))]
        case "session", _:
            return [named("web session")]
    return [span_of(b"")]  # a forget concerns all models
