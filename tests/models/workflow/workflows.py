"""Workflows in memory, for tests."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from typing import Any

from raftstate.models import AsyncWorkflow, Checkpoint
from tests.models.memory_store import MemoryStore

NOON = datetime(2024, 5, 1, 12, tzinfo=UTC)


def writer(store: MemoryStore, number: int = 1, name: str = "job") -> AsyncWorkflow:
    return AsyncWorkflow(store, name, now=lambda: NOON, writer=bytes([number]) * 8)


def conversation(turns: int) -> dict[str, Any]:
    """Return a state with this many messages. Each message compresses badly, as real text does."""
    dice = random.Random(1)
    return {"messages": [{"turn": turn, "text": dice.randbytes(100).hex()} for turn in range(turns)]}


async def restored(workflow: AsyncWorkflow, *args: Any, **kwargs: Any) -> tuple[Any, Checkpoint]:
    found = await workflow.restore(*args, **kwargs)
    assert found is not None
    return found.state, found.checkpoint
