"""The rows of agents.

    ("agent", "record", name)                   the agent: its table, state, data and counts
    ("agent", "by", owner, state, time, name)   lists agents by their last event; None stands for any
    ("agent", "until", deadline, name)          lists those that have a `keep`
    ("agent", "timeout", time, name)            lists those whose state has a timeout
    ("agent", "history", name, ...)             its history, see `log`

An event changes the record, its lists and the history in one transaction. A delete first replaces the record
with an expired one, and removes that after the history. So the next writer finishes an interrupted delete.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from datetime import datetime
from functools import partial
from typing import Any

import msgspec

from raftstate.models.base import records
from raftstate.models.base.arguments import name_component, owner_component
from raftstate.models.base.filters import moment_of
from raftstate.models.base.log.append_result import AppendResult
from raftstate.models.base.log.log import Log, LogEntry
from raftstate.models.base.middleware import send
from raftstate.models.base.ownership import owned
from raftstate.models.base.records import ListRow, Record, Records, id_component
from raftstate.models.base.store import Row, Store, Timeout, compare_clocks, is_moving, refuse_missing_keys
from raftstate.models.base.tuples import Element
from raftstate.models.codec import codec

Table = dict[str, dict[str, str]]
"""For each state, the events that it allows and where they lead. An agent begins in the first state."""

TIMEOUT = "timeout"
NO_DATA = codec.encode(None)
_STATE_BYTES_MAX = 30
"""In keys, a longer state is replaced by its hash, so that it fits beside an owner and a name."""
_CLEARED_PER_NEW = 2
"""`clear_some` deletes up to this many expired agents."""
_DRAWN_FROM = 100
"""It picks them at random from this many that expired first."""
_ENDED_MS = 1
"""The deadline of the record that a delete leaves while it works."""


class AgentRecord(Record, frozen=True, omit_defaults=True):
    """An agent. `id` is its name."""

    table: Table = msgspec.field(default_factory=dict)
    """Empty if a hand-over created the agent, and no program has declared its states yet."""
    schema: bytes = b""
    """The JSON Schema of its data, as JSON; empty: none."""
    owner: str | None = None
    keep_ms: int = 0
    state: str | None = None
    data: bytes = NO_DATA
    context: str | None = None
    event: str = ""
    """The last event that it accepted, which is at `position` in its history."""
    position: int = 0
    created_ms: int = 0
    changed_ms: int = 0
    counts: dict[tuple[str, str, str], int] = msgspec.field(default_factory=dict)
    """How often each transition was made, by source, event and target."""
    spent_ms: dict[str, int] = msgspec.field(default_factory=dict)
    """The time in each state until `changed_ms`."""
    refused: int = 0
    invalid: int = 0
    timeouts: dict[str, tuple[int, str]] = msgspec.field(default_factory=dict)
    """State -> (idle time in ms, the event that the agent then gets)."""
    starts: dict[str, str] = msgspec.field(default_factory=dict)
    wakes: dict[str, tuple[str, str, str]] = msgspec.field(default_factory=dict)

    @property
    def timeout_ms(self) -> int:
        """When the timeout of its state is due; 0 if the state has no timeout."""
        found = self.timeouts.get(self.state or "")
        return 0 if found is None else self.changed_ms + found[0]


class Noted(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored form of an entry in an agent's history. `Transition` describes the fields."""

    event: str
    at_ms: int = 0
    source: str | None = None
    target: str | None = None
    sent: bytes = NO_DATA
    data: bytes = NO_DATA
    id: str | None = None
    by: str | None = None
    why: str | None = None
    error: str | None = None
    other: str | None = None
    context: str | None = None
    spent_ms: int = 0
    previous: int = 0
    """The position to which `back` leads from here."""


class Transition(AppendResult, frozen=True):
    """An entry in an agent's history: an event that it accepted or refused.

    Attributes:
        position: its number in the history, from 1.
        event: the event's name.
        source: the state before. None: no program had declared the agent yet.
        target: the state after. If the event was refused, that is `source`.
        sent: the data that came with the event, or None.
        data: all of the agent's data after the event, as plain data. None if the event was refused.
        error: why the event was refused. None: it was accepted.
        id, by, why: as the sender gave them.
        other, context: in a hand-over, the names of the other agent and of the conversation.
        at: when, on the sender's clock.
        seconds: how long the agent had been in `source` since its last accepted event.
    """

    position: int
    event: str
    source: str | None
    target: str | None
    sent: Any
    data: Any
    error: str | None
    id: str | None
    by: str | None
    why: str | None
    other: str | None
    context: str | None
    at: datetime
    seconds: float


class AgentStatus(msgspec.Struct, frozen=True):
    """An agent at one moment.

    Attributes:
        name, owner: see `AsyncClient.agent`.
        state: None if it has taken something over, and no program has declared it yet.
        data: its data, as plain data.
        states: its table.
        context: the name of the conversation that it took over last, unless it has handed that on.
        position: of the last event that it accepted; 0: none.
        created_at: when it was first stored.
        changed_at: when it last accepted an event, or else `created_at`.
        timeout_at: when the timeout of its state is due; None: that has none.
    """

    name: str
    owner: str | None
    state: str | None
    data: Any
    states: Table
    context: str | None
    position: int
    created_at: datetime
    changed_at: datetime
    timeout_at: datetime | None = None

    @property
    def events(self) -> list[str]:
        """The events that its state allows."""
        return [*self.states.get(self.state or "", ())]


def status_of(record: AgentRecord) -> AgentStatus:
    """Return what users see of a record."""
    return AgentStatus(
        name=record.id,
        owner=record.owner,
        state=record.state,
        data=codec.decode(record.data),
        states=record.table,
        context=record.context,
        position=record.position,
        created_at=moment_of(record.created_ms * 1000),
        changed_at=moment_of(record.changed_ms * 1000),
        timeout_at=moment_of(record.timeout_ms * 1000) if record.timeout_ms else None,
    )


def noted_in(entry: LogEntry) -> Noted:
    """Decode an entry of a history. Raises DataLossError."""
    return codec.decode_row(entry.data, Noted, f"entry {entry.position} of an agent's history")


def transition_of(entry: LogEntry) -> Transition:
    """Return what users see of an entry."""
    noted = noted_in(entry)
    copied_fields = ("event", "source", "target", "error", "id", "by", "why", "other", "context")
    return Transition(
        position=entry.position,
        sent=codec.decode(noted.sent),
        data=codec.decode(noted.data),
        at=moment_of(noted.at_ms * 1000),
        seconds=noted.spent_ms / 1000,
        **{name: getattr(noted, name) for name in copied_fields},
    )._noted(entry.is_new)


def list_of(store: Store | None, owner: str | None, state: str | None) -> tuple[Element, ...]:
    """Return the name of the list of an owner's agents in a state; None stands for any. See `owner_component`
    for `store`.
    """
    return (
        "by",
        None if owner is None else owner_component(owner, "agent", store),
        None if state is None else name_component(state, "agent", _STATE_BYTES_MAX, field="state"),
    )


def _lists(store: Store, record: AgentRecord) -> list[ListRow]:
    owners = dict.fromkeys((None, record.owner))
    states = dict.fromkeys((None, record.state))
    rows = [(*list_of(store, owner, state), record.changed_ms) for owner in owners for state in states]
    times = ("until", record.until_ms), (TIMEOUT, record.timeout_ms)
    return [*rows, *(row for row in times if row[1])]


class AgentRows(Records[AgentRecord]):
    """All agents of a store."""

    def __init__(self, store: Store) -> None:
        super().__init__(store, ("agent",), AgentRecord, partial(_lists, store), what="agent")

    def owned(self, name: str, owner: str | None) -> Store:
        """Return the store that writes an agent under its owner's key; see `base.ownership`."""
        return owned(self._store, self.key_of(name), owner, what=f"agent {name!r}", named=self.owner_named_in)

    def owner_named_in(self, row: Row) -> str | None:
        """Return the owner in an agent's record."""
        return self.decode(row.value, 0).owner

    def log(self, name: str) -> Log:
        """Return an agent's history. Raises InvalidArgumentError for a bad name."""
        prefix = ("agent", "history", id_component(name, "agent", "name"))
        return Log(self._store, prefix, what=f"the history of agent {name!r}", unit="event")

    def living(
        self, owner: str | None, state: str | None, idle_ms: int | None, timeout: Timeout
    ) -> AsyncIterator[AgentRecord]:
        """Return the agents that have not expired, longest idle first. Raises InvalidArgumentError."""
        list_of(None, owner, state)  # checks the arguments now, not when the iteration starts
        return self._living(owner, state, idle_ms, timeout)

    async def _living(
        self, owner: str | None, state: str | None, idle_ms: int | None, timeout: Timeout
    ) -> AsyncIterator[AgentRecord]:
        name = list_of(self._store, None if await is_moving(self._store, timeout) else owner, state)
        start, end = self.span(*name)
        if idle_ms is not None:
            end = self.key(*name, max(0, records.now_ms() - idle_ms + 1))
        is_empty = True
        async for record in self.listed(start, end, timeout=timeout):
            if not record.is_expired(self._store) and owner in (None, record.owner):
                is_empty = False
                yield record
        if owner is not None and is_empty:
            await refuse_missing_keys(self._store, timeout)

    async def remove(self, record: AgentRecord, timeout: Timeout) -> bool:
        """Delete an agent with its history. Return False, and leave it, if it was written meanwhile."""
        log = self.log(record.id)
        # A long history does not fit into the one commit of `together`. So an expired agent is deleted
        # outside of it. That changes a record that the function passed to `together` has read, so that
        # function runs again.
        is_outside = record.is_expired(self._store) and self._store.is_one_commit
        if is_outside:
            await AgentRows(self._store.outside).remove(record, timeout)
        if record.until_ms != _ENDED_MS:
            ended = AgentRecord(record.id, until_ms=_ENDED_MS)
            change = self.change(record, ended) + await log.prepare_delete(timeout=timeout)
            done = await send(self._store, change, timeout)
            if not done.succeeded:
                return False
            record = msgspec.structs.replace(ended, revision=done.revision)
        if not is_outside:
            await log.clean(timeout=timeout)
        await send(self._store, self.change(record, None), timeout)  # refused if another one was faster
        return True

    async def clear_some(self, timeout: Timeout) -> None:
        """Delete a few expired agents. They are picked at random, so that callers rarely conflict."""
        due = await self._store.range(*self.due(), limit=_DRAWN_FROM, skip_count=True, timeout=timeout)
        expired = await self.of(random.sample(due.kvs, min(len(due.kvs), _CLEARED_PER_NEW)), timeout=timeout)
        await asyncio.gather(*(self.remove(record, timeout) for record in expired))


async def clear_agents(store: Store, timeout: Timeout) -> int:
    """Delete all expired agents, and return their number."""
    await compare_clocks(store, timeout)
    rows = AgentRows(store)
    return sum([await rows.remove(each, timeout) async for each in rows.listed(*rows.due(), timeout=timeout)])
