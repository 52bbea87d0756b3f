"""Threads of LangGraph. They are shown without LangGraph; see `integrations.langgraph.inspection`."""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from raftstate.integrations.langgraph.inspection import (
    Stop,
    ThreadCheckpoint,
    ThreadState,
    checkpoints_of,
    state_of,
    stop_at,
)
from raftstate.integrations.langgraph.rows import Namespace, namespace_of, span
from raftstate.models.base.index.rows import TIME, IndexEntry
from raftstate.models.maintenance.langgraph_expiry import KIND, ThreadExpiry, made_at, thread_index
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views import indexed, lists
from raftstate.ui.views.lists import LIMIT, After, Limit, Owner, Page, Prefix, Since, Until

KEYS = lists.named(KIND)
_MESSAGES_MAX = 200


class ThreadLine(msgspec.Struct, frozen=True):
    """A thread in a list. `stop`: why its newest checkpoint has no successor, if a node is the reason.
    `owner`: only threads in an encrypted store have one.
    """

    id: str
    stop: Stop | None
    owner: str | None
    active_at: datetime | None


class Thread(msgspec.Struct, frozen=True):
    """A thread. `history`: its checkpoints, the newest first. `next`: give it as `before` for older ones.

    `messages_left_out`: how many messages come before those of `state`.
    """

    state: ThreadState
    messages_left_out: int
    history: list[ThreadCheckpoint]
    next: str | None


async def threads(
    visitor: Visitor,
    *,
    prefix: Prefix = "",
    owner: Owner = "",
    stop: Stop | None = None,
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[ThreadLine]:
    """List the threads of LangGraph, the newest first; with `prefix`, by name."""
    store = visitor.store
    period = lists.period_of(since, until)

    async def shown(name: str, _entry: IndexEntry | None) -> ThreadLine | None:
        namespace = Namespace(name, "")
        head, has_expired = await asyncio.gather(
            store.get(namespace.head_key()), ThreadExpiry(store, name).has_expired(None)
        )
        if head is None or has_expired or owner not in ("", head.owner):
            return None
        newest = head.value.decode(errors="replace")
        line = ThreadLine(name, await stop_at(store, namespace, newest), head.owner or None, made_at(newest))
        return line if stop in (None, line.stop) and lists.is_in(period, line.active_at) else None

    await lists.prepare_owner(visitor, owner)
    index = thread_index(store)
    listed = [] if prefix else [index.rows.of_owner(owner) if owner else (TIME,)]
    return await indexed.page(
        visitor, lists.named(KIND, prefix=prefix), index, listed, period, shown, after, limit
    )


async def thread(
    visitor: Visitor,
    *,
    id: Annotated[str, Meta(description="The thread_id.")] = "",
    namespace: Annotated[str, Meta(description="That of a subgraph.")] = "",
    checkpoint: Annotated[str, Meta(description="The state as of this checkpoint; empty: the newest.")] = "",
    before: Annotated[str, Meta(description="Only the history before this checkpoint.")] = "",
    limit: Limit = 20,
) -> Thread:
    """Show a thread's messages, state and open interrupts, and what each node has changed."""
    state, history = await asyncio.gather(
        state_of(visitor.store, id, namespace, checkpoint),
        checkpoints_of(visitor.store, id, namespace, before, limit + 1),
    )
    last = state.messages[-_MESSAGES_MAX:]
    return Thread(
        state=msgspec.structs.replace(state, messages=last),
        messages_left_out=len(state.messages) - len(last),
        history=history[:limit],
        next=history[limit - 1].id if len(history) > limit else None,
    )


def thread_keys(_visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the keys that `thread` shows."""
    return [span(namespace_of(arguments.id, "").thread)]
