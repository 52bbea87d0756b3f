"""Durable runs and conversations for Pydantic AI. They need the extra `pydantic-ai`."""

from raftstate.integrations.pydantic_ai.conversations import RaftConversationStore
from raftstate.integrations.pydantic_ai.durability import RaftDurability, durable
from raftstate.integrations.pydantic_ai.events import fail_external_event, resolve_external_event
from raftstate.integrations.pydantic_ai.running import run_agent

__all__ = [
    "RaftConversationStore",
    "RaftDurability",
    "durable",
    "fail_external_event",
    "resolve_external_event",
    "run_agent",
]
