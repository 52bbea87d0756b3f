"""Deletes everything that is past its deadline, in all models."""

from __future__ import annotations

from raftstate.models.agent.timeouts import fire_timeouts
from raftstate.models.base.store import Store, Timeout
from raftstate.models.objects.registry import MODELS


async def upkeep(store: Store, timeout: Timeout) -> dict[str, int]:
    """Delete what has expired, and fire the timeouts of agents. Return how many were deleted of each kind."""
    deleted = {
        kind: await clear(store, timeout) for model in MODELS for kind, clear in model.EXPIRING.items()
    }
    await fire_timeouts(store, timeout)
    return deleted
