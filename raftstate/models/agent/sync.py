"""Agents for programs without an event loop."""

from __future__ import annotations

from raftstate._util.sync_wrapper import Run, SyncWrapper, blocking, opening
from raftstate.models.agent.agent import AsyncAgent
from raftstate.models.base.follow import Follower


class Agent(SyncWrapper[AsyncAgent]):
    """An agent for threads; see `AsyncAgent`. `Client.agent` makes it. Threads may share it."""

    def __init__(self, inner: AsyncAgent, run: Run) -> None:
        super().__init__(inner, run)
        self.name = inner.name
        self.listed = inner.listed

    send = blocking(AsyncAgent.send)
    hand_over = blocking(AsyncAgent.hand_over)
    back = blocking(AsyncAgent.back)
    declare = blocking(AsyncAgent.declare)
    delete = blocking(AsyncAgent.delete)
    status = blocking(AsyncAgent.status)
    state = blocking(AsyncAgent.state)
    data = blocking(AsyncAgent.data)
    allows = blocking(AsyncAgent.allows)
    history = blocking(AsyncAgent.history)
    latest = blocking(AsyncAgent.latest)
    follow = opening(AsyncAgent.follow, Follower)
    stats = blocking(AsyncAgent.stats)
