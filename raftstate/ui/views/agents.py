"""Agents: their states, their history, and events that a person sends."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta
from typing_extensions import override

from raftstate._util.threads import to_thread
from raftstate.errors import ConflictError, InvalidArgumentError, NotFoundError
from raftstate.models import AgentStatus, Transition
from raftstate.models.agent.drawing import svg
from raftstate.models.agent.rows import AgentRows, Table, list_of, status_of
from raftstate.models.base.filters import microseconds
from raftstate.models.base.log.rows import OPEN
from raftstate.ui.arguments import Input
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import lists
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Since, Until

KEYS = lists.named("agent")
_STATES_MAX = 20
_DRAWN_MAX = 80
"""The most states and events, together. More would take seconds to draw, and be too small to read."""

Seen = Annotated[
    Annotated[int, Meta(ge=0)] | None,
    Meta(description="The agent's `position` as you have seen it. If it has moved on, nothing is done."),
]


class Agents(msgspec.Struct, frozen=True):
    """A page of agents. `states`: some of the states that the owner's agents are in."""

    agents: Page[AgentStatus]
    states: list[str]


class Agent(msgspec.Struct, frozen=True):
    """An agent with its history, the newest first. `next`: give it as `before` for older entries."""

    status: AgentStatus
    history: list[Transition]
    next: int | None


class Accepted(msgspec.Struct, frozen=True):
    """An event that an agent has accepted. `new` is false if it had accepted one with this id before."""

    transition: Transition
    new: bool


async def agents(
    visitor: Visitor,
    *,
    owner: Owner = "",
    state: Annotated[str, Meta(description="Only those in this state.")] = "",
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Agents:
    """List agents, those first that have been idle longest."""
    await lists.prepare_owner(visitor, owner)
    rows = AgentRows(visitor.store)
    name = list_of(visitor.store, owner or None, state or None)
    start, end = (
        whole if at is None else rows.key(*name, microseconds(at) // 1_000)
        for at, whole in zip(lists.period_of(since, until), rows.span(*name), strict=True)
    )
    found = await lists.page_of_records(visitor, rows, (start, end), status_of, after, limit)
    return Agents(found, await _states(visitor, rows, owner))


async def _states(visitor: Visitor, rows: AgentRows, owner: str) -> list[str]:
    """Return the states of an owner's agents. Read one row of each state's list, and skip to the next."""
    any_state = list_of(visitor.store, owner or None, None)
    states: list[str] = []
    for start, end in visitor.readable((rows.span(*any_state)[1], rows.span(*any_state[:-1])[1])):
        for _ in range(_STATES_MAX - len(states)):
            if not (first := await visitor.client.range(start, end, limit=1, skip_count=True)):
                break
            start = first.kvs[0].key + b"\x00"
            with suppress(*lists.UNREADABLE):  # the list names it
                states += [each.state for each in await rows.of(first.kvs) if each.state]
                start = rows.span(*rows.elements(first.kvs[0].key)[: len(any_state)])[1]
    return states


async def agent(
    visitor: Visitor,
    *,
    name: Name,
    before: Annotated[int, Meta(ge=0, description="Only entries before this position; 0: the last.")] = 0,
    limit: Limit = LIMIT,
) -> Agent:
    """Show an agent with its state, data and table, and the events that it has accepted or refused."""
    status, history = await asyncio.gather(
        _status(visitor, name), visitor.client.agent(name).history(before=before or OPEN, limit=limit)
    )
    return Agent(status, history[::-1], history[0].position if history and history[0].position > 1 else None)


async def drawing(visitor: Visitor, *, name: Name, state: str = "") -> str:
    """Return an agent's table as SVG, with a state highlighted."""
    states = (await _status(visitor, name)).states
    if not is_drawn(states):
        raise InvalidArgumentError(f"agent {name!r:.80} has no table, or one too large to draw", field="name")
    return await to_thread(svg, states, state)


def is_drawn(states: Table) -> bool:
    """Return whether `drawing` takes a table."""
    return 0 < len(states) + sum(map(len, states.values())) <= _DRAWN_MAX


def agent_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the key that changes with what `agent` shows."""
    return [span_of(AgentRows(visitor.store).key_of(arguments.name))]


async def _status(visitor: Visitor, name: str) -> AgentStatus:
    status = await visitor.client.agent(name).status()
    if status is None:
        raise NotFoundError(f"there is no agent {name!r:.80}", field="name")
    return status


async def event(
    visitor: Visitor,
    *,
    name: Name,
    event: Name,
    data: Any = None,
    id: Annotated[str, Meta(description="With an id, it is safe to send an event again.")] = "",
    after: Seen = None,
) -> Accepted:
    """Send an event to an agent. It accepts one event with each id."""
    sent = await visitor.client.agent(name).send(event, data, id=id or None, by=visitor.name, after=after)
    return Accepted(sent, sent.new)


class SendEvent(Action, frozen=True):
    """Send an event to an agent, such as the approval that it waits for."""

    name: Name
    event: Name
    after: Seen = None
    data: Any = None

    label: ClassVar = "Send event"
    inputs: ClassVar = (Input("data", "Data to send with it, as JSON (optional)", "json", is_required=False),)

    @property
    @override
    def subject(self) -> Subject:
        return Subject("agent", {"name": self.name})

    @override
    def owned_keys(self, visitor: Visitor) -> Span:
        return agent_keys(visitor, self)[0]

    @property
    @override
    def what(self) -> str:
        return f"sent “{self.event}” to the agent"

    @override
    async def will(self, visitor: Visitor) -> str:
        status = await _status(visitor, self.name)
        if self.after is not None and status.position > self.after:
            raise ConflictError(
                f"agent {self.name!r} has moved on since you looked; it is {status.state!r} now"
            )
        if self.event not in status.events:
            raise ConflictError(
                f"agent {self.name!r} is {status.state!r}, which does not allow {self.event!r}"
            )
        target = status.states[status.state or ""][self.event]
        move = f"stay in “{target}”" if target == status.state else f"go from “{status.state}” to “{target}”"
        return f"Agent “{self.name}” will get the event “{self.event}”, and {move}."

    @override
    async def do(self, visitor: Visitor) -> None:
        await visitor.client.agent(self.name).send(
            self.event, self.data, by=visitor.name, why=self.why or None, after=self.after
        )
