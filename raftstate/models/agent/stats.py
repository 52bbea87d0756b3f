"""Adds up the statistics of agents. Each record counts its own, so that no two agents write one row."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec

from raftstate.models.agent.rows import AgentRecord, AgentRows
from raftstate.models.base import records
from raftstate.models.base.store import Store, Timeout


class StateStats(msgspec.Struct, frozen=True):
    """The figures of one state.

    Attributes:
        agents: how many are in it now.
        idle_s: the longest time that one of these has been without an event.
        seconds: the time that agents spent in it before their next event, in all.
        mean_s: that time for one event; None: no event came in this state yet.
    """

    agents: int
    idle_s: float
    seconds: float
    mean_s: float | None


class AgentStats(msgspec.Struct, frozen=True):
    """The figures of one agent, or the sums of many. A deleted agent leaves the sums.

    Attributes:
        states: the figures of each state that an agent is in, or was in.
        transitions: how often each was made, by source, event and target.
        refused: how many events were refused with `ConflictError`, as when a state did not allow them.
        invalid: how many were refused, because their data did not fit the type.
    """

    states: dict[str, StateStats]
    transitions: dict[tuple[str, str, str], int]
    refused: int
    invalid: int


class _Sums:
    def __init__(self) -> None:
        self._agents: Counter[str] = Counter()
        self._idle_ms: Counter[str] = Counter()
        self._spent_ms: Counter[str] = Counter()
        self._transitions: Counter[tuple[str, str, str]] = Counter()
        self._refused = 0
        self._invalid = 0

    def add(self, record: AgentRecord) -> None:
        if (state := record.state) is not None:
            self._agents[state] += 1
            self._idle_ms[state] = max(self._idle_ms[state], records.now_ms() - record.changed_ms)
        self._spent_ms.update(record.spent_ms)
        self._transitions.update(record.counts)
        self._refused += record.refused
        self._invalid += record.invalid

    def stats(self) -> AgentStats:
        events: Counter[str] = Counter()
        for (source, _, _), count in self._transitions.items():
            events[source] += count
        states = {}
        for state in sorted({*self._agents, *events}):
            seconds = self._spent_ms[state] / 1000
            mean_s = seconds / events[state] if events[state] else None
            states[state] = StateStats(self._agents[state], self._idle_ms[state] / 1000, seconds, mean_s)
        return AgentStats(states, dict(sorted(self._transitions.items())), self._refused, self._invalid)


def stats_of(some: Iterable[AgentRecord]) -> AgentStats:
    """Return the figures of these agents."""
    sums = _Sums()
    for record in some:
        sums.add(record)
    return sums.stats()


async def agent_stats(store: Store, owner: str | None, timeout: Timeout) -> AgentStats:
    """Return the figures of an owner's agents; None: of all."""
    sums = _Sums()
    async for record in AgentRows(store).living(owner, None, None, timeout):
        sums.add(record)
    return sums.stats()
