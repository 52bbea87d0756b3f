"""Agents: state machines with data and a history."""

from raftstate.models.agent.agent import AsyncAgent

__all__ = ["AsyncAgent"]
