"""Memory: facts about an owner, and searches in them."""

from raftstate.models.memory.memory import AsyncMemory

__all__ = ["AsyncMemory"]
