"""Runs programs that save, restore and prune one workflow concurrently, with many random interleavings."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
import random

import pytest

from raftstate.errors import OutOfRangeError
from raftstate.models import AsyncWorkflow
from tests.models.memory_store import MemoryStore, StoppedError
from tests.support.seeds import seeds


async def work(store: MemoryStore, dice: random.Random, saved: dict[str, object]) -> None:
    """Execute random operations of one program. Record the state of each checkpoint in `saved`."""
    workflow = AsyncWorkflow(store, "w", writer=dice.randbytes(8))
    state = [dice.randbytes(200) for _ in range(5)]
    for _ in range(30):
        match dice.choice(("save", "save", "save", "save", "restore", "prune")):
            case "save":
                state[dice.randrange(5)] = dice.randbytes(200)
                tag = dice.choice((None, None, None, "a", "b"))
                saved[(await workflow.checkpoint(state, tag=tag)).id] = list(state)
            case "restore" if saved:
                id = dice.choice((None, *saved))
                try:
                    found = await workflow.restore(id)
                except OutOfRangeError:
                    continue  # it was pruned
                if found is not None:
                    assert found.state == saved.get(found.checkpoint.id, found.state)
                    state = list(found.state)
            case "prune":
                await workflow.prune(dice.randrange(1, 9), keep_tagged=dice.random() < 0.5)


@pytest.mark.parametrize("seed", seeds(10, 40))
async def test_every_checkpoint_restores_its_state_after_concurrent_operations(seed: int) -> None:
    store = MemoryStore(page_max=7)
    dice = random.Random(seed)
    store.turns = lambda: dice.randrange(1, 6)
    saved: dict[str, object] = {}
    await asyncio.gather(*(work(store, random.Random(dice.random()), saved) for _ in range(4)))
    workflow = AsyncWorkflow(store, "w")
    assert await workflow.verify() == []
    left = [checkpoint.id for checkpoint in await workflow.list()]
    for id in left:
        restored = await workflow.restore(id)
        assert restored is not None
        assert restored.state == saved[id]
    tags = {checkpoint.tag for checkpoint in await workflow.list()} - {None}
    assert {tag for tag in tags if await workflow.restore(tag=tag)} == tags
    await workflow.prune(1, keep_tagged=False)
    assert len(await workflow.list()) == 1


@pytest.mark.gate
async def test_a_prune_that_dies_at_any_request_leaves_every_checkpoint_restorable() -> None:
    dice = random.Random(1)
    full = MemoryStore()
    workflow = AsyncWorkflow(full, "w")
    state = [dice.randbytes(200) for _ in range(5)]
    for number in range(120):
        state[number % 5] = dice.randbytes(200)
        await workflow.checkpoint(state, tag="a" if number == 60 else None)
    for requests in itertools.count():
        store = copy.deepcopy(full)
        store.requests_left = requests
        with contextlib.suppress(StoppedError):
            await AsyncWorkflow(store, "w").prune(3, keep_tagged=False)
            break
        store.requests_left = None
        assert await AsyncWorkflow(store, "w").verify() == []
    assert requests > 5
