"""The calls for agents: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, TypeVar

from raftstate import models
from raftstate._util.sync_wrapper import Run, SyncIterator, SyncWrapper, blocking, opening
from raftstate.protocol.types import Timeout


class AgentCalls:
    """A client's access to agents, whose model is imported on first use."""

    def agent(
        self: models.Store,
        name: str,
        *,
        states: Mapping[str, Mapping[str, str]] | None = None,
        type: Any = None,
        owner: str | None = None,
        keep: float | timedelta | None = None,
        timeouts: Mapping[str, tuple[float | timedelta, str]] | None = None,
        starts: Mapping[str, str] | None = None,
        wakes: Mapping[str, tuple[str, str, str]] | None = None,
    ) -> models.AsyncAgent:
        """Return an agent: a state that follows a table, with data and a history. Nothing is sent yet.

        The first event stores the agent with its table, so that other programs need only its name.
        `timeouts`, `starts` and `wakes` need `states`, and are stored with them. None keeps the stored ones.

        Each timeout fires once, and its entry has `by="timeout"`. A worker fires timeouts only if its role
        may write agents. `agents` fires them, too, but `follow` does not. A job of `starts` has the agent's
        owner. If the job of `wakes` is missing, the transition goes on without it.

        Args:
            name: the agent's name, not empty.
            states: for each state, its events and the states to which they lead. A new agent is in the first
                state. This program follows this table, and its next write stores it. None: the stored one.
            type: checks the data whenever it is written: a dataclass, an attrs class, a msgspec Struct, a
                Pydantic model, or a JSON Schema as a dict. None: the schema that is stored, if any.
            owner: the agent's owner, which its first write stores. Later calls with another owner raise
                `InvalidArgumentError`. None: accept any owner; a new agent gets none.
            keep: how long the agent lives after the last event that it accepted, in seconds or as a
                timedelta. The next one stores this for all programs. `math.inf`: for ever. None: as it is
                stored, or else for ever.
            timeouts: for some states, a time and an event. The agent gets that event when it has accepted
                none for so long. Any job worker fires timeouts, and so does the next call of the agent.
            starts: for some events, a queue. The commit of the transition adds a job there, whose data is a
                dict with "agent", "event", "state" and "data".
            wakes: for some events, a queue, the id of a job, and a topic. The commit of the transition sends
                that job such a dict, unless it has ended.

        Returns:
            See `raftstate.models.AsyncAgent`.

        Raises:
            InvalidArgumentError: an argument is malformed, or an event leads to a state that the table lacks.
        """
        from raftstate.models.agent.extras import Extras

        extras = Extras(timeouts, starts, wakes)
        return models.AsyncAgent(self, name, states=states, type=type, owner=owner, keep=keep, extras=extras)

    def agents(
        self: models.Store,
        *,
        state: str | None = None,
        idle: float | timedelta | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        timeout: Timeout = None,
    ) -> AsyncIterator[models.AsyncAgent]:
        """Return agents as an async iterator, sorted by how long they have been idle, the longest first.
        `listed` of each has its state and data.

        Args:
            state: only those in this state.
            idle: only those that have accepted no event for so long, in seconds or as a timedelta.
            owner: only this owner's.
            since, until: only those whose last accepted event is from `since` on, and before `until`. The
                others are read, too.
            newest_first: reverse the order. This reads all of them first.
            timeout: seconds for each request to the store.
        """
        from raftstate.models.agent.agent import agents
        from raftstate.models.agent.timeouts import after_timeouts
        from raftstate.models.base.filters import Selection

        found = agents(self, state, idle, owner, timeout, Selection.of(since, until, newest_first))
        return after_timeouts(self, found, timeout)

    async def agent_stats(
        self: models.Store, *, owner: str | None = None, timeout: Timeout = None
    ) -> models.AgentStats:
        """Return the figures of all agents, or of one owner's. This reads each of them."""
        from raftstate.models.agent.stats import agent_stats

        return await agent_stats(self, owner, timeout)


def _agents(inner: AsyncIterator[models.AsyncAgent], run: Run) -> Iterator[models.Agent]:
    return (models.Agent(each, run) for each in SyncIterator(inner, run))


A_co = TypeVar("A_co", bound=AgentCalls, covariant=True)


class SyncAgentCalls(SyncWrapper[A_co]):
    """The same for threads."""

    agent = opening(AgentCalls.agent, lambda inner, run: models.Agent(inner, run))
    agents = opening(AgentCalls.agents, _agents)
    agent_stats = blocking(AgentCalls.agent_stats)
