"""The states of the agents in these tests, and a list of agents by state."""

from __future__ import annotations

from raftstate.models.agent.agent import agents

STATES = {
    "idle": {"invoice": "busy"},
    "busy": {"paid": "idle", "unsure": "asks a human"},
    "asks a human": {"approved": "busy"},
}
GIVER = {"busy": {"hand over": "done"}, "done": {}}


async def names(store, state=None, idle=None, owner=None):
    return [agent.name async for agent in agents(store, state, idle, owner, None)]
