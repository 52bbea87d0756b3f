"""Exports and imports a workflow's events, in their order among its steps and checkpoints."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from raftstate.models.base.change import Change
from raftstate.models.workflow.events import PAGE, AsyncEvents, Event, NewEvent


async def events_with_revisions(events: AsyncEvents) -> AsyncIterator[tuple[Event, int]]:
    """Yield all events, each with the revision that has stored it."""
    position = 0
    has_events = await events._exist(None)
    while has_events and (page := await events._log.page(after=position, limit=PAGE)):
        for entry in page:
            yield events._event(entry), entry.created
        position = page[-1].position


def encode_event(events: AsyncEvents, event: NewEvent) -> tuple[str | None, bytes]:
    """Return an event's id and bytes, for `append_new_events`. Raises `InvalidArgumentError`."""
    return events._encode(event)


async def append_new_events(
    events: AsyncEvents, items: list[tuple[str | None, bytes]], commit: Callable[[Change], Awaitable[int]]
) -> None:
    """Append encoded events whose ids are known to be new. `commit` returns its revision, or raises."""
    append = await events._log.prepare_append(items, are_new=True)
    events._log.appended(append, await commit(append.change + await events._mark_if_first(append)))
