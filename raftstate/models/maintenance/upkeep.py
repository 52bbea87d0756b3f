"""Deletes everything that is past its deadline, in all models."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftstate.models.agent.rows import clear_agents
from raftstate.models.agent.timeouts import fire_timeouts
from raftstate.models.base.store import Store
from raftstate.models.conversation.lists import clear_conversations
from raftstate.models.files.files import clear_files
from raftstate.models.maintenance.cache_rows import clear_cache
from raftstate.models.maintenance.langgraph_expiry import clear_threads
from raftstate.models.memory.writes import clear_memories
from raftstate.models.queue.queue import clear_queues
from raftstate.models.web_session.rows import clear_sessions
from raftstate.models.workflow.expiry import clear_workflows

Clear = Callable[[Store, float | None], Awaitable[int]]
"""Deletes what has expired of one kind, and returns how many there were. The second argument is the timeout.
"""

_KINDS: dict[str, Clear] = {
    "workflows": clear_workflows,
    "conversations": clear_conversations,
    "agents": clear_agents,
    "threads": clear_threads,
    "sessions": clear_sessions,
    "jobs": clear_queues,
    "files": clear_files,
    "cache": clear_cache,
    "memories": clear_memories,
}


async def upkeep(store: Store, timeout: float | None) -> dict[str, int]:
    """Delete what has expired, and fire the timeouts of agents. Return how many were deleted of each kind."""
    deleted = {kind: await clear(store, timeout) for kind, clear in _KINDS.items()}
    await fire_timeouts(store, timeout)
    return deleted
