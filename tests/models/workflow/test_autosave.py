"""Tests autosave, which saves the latest state in the background while a program works."""

from __future__ import annotations

import pytest

import raftstate
from raftstate.errors import FailedPreconditionError, IndefiniteError, InvalidArgumentError
from raftstate.models import AsyncWorkflow
from tests.models.memory_store import MemoryStore


async def saved(workflow: AsyncWorkflow) -> list[object]:
    restored = [await workflow.restore(checkpoint.id) for checkpoint in await workflow.list()]
    return [each and each.state for each in restored]


async def test_the_latest_state_is_saved_periodically_and_at_the_end() -> None:
    store = MemoryStore()
    state = {"step": 0}
    async with AsyncWorkflow(store, "w").autosave(every=0.001) as autosave:
        autosave.set(state)
        state["step"] = 99  # has no effect: set() took a copy
        while not store.rows:
            await store.get(b"turn")
        autosave.set({"step": 1})
    assert await saved(AsyncWorkflow(store, "w")) == [{"step": 1}, {"step": 0}]
    async with AsyncWorkflow(store, "w").autosave(every=1_000) as autosave:
        for step in range(2, 9):
            autosave.set({"step": step})
    assert (await saved(AsyncWorkflow(store, "w")))[0] == {"step": 8}
    assert len(await AsyncWorkflow(store, "w").list()) == 3
    with pytest.raises(FailedPreconditionError, match="nothing would save it"):
        autosave.set({})


async def test_a_failed_save_is_retried_and_a_failed_last_save_is_reported() -> None:
    store = MemoryStore()
    store.lose_answer = True
    async with AsyncWorkflow(store, "w").autosave(every=0.001) as autosave:
        autosave.set(1)
        while autosave.error is None:
            await store.get(b"turn")
        while autosave.error is not None:
            await store.get(b"turn")
    assert (await saved(AsyncWorkflow(store, "w")))[0] == 1

    async def fail(error: Exception | None) -> None:
        async with AsyncWorkflow(store, "w").autosave() as autosave:
            store.lose_answer = True
            autosave.set(2)
            if error is not None:
                raise error

    with pytest.raises(IndefiniteError, match="the answer was lost"):
        await fail(None)
    with pytest.raises(ValueError, match="work") as caught:
        await fail(ValueError("work"))
    assert caught.value.__notes__ == ["the last state was not saved: the answer was lost"]


def test_autosave_works_while_a_run_executes_steps(url: str) -> None:
    with raftstate.connect(url) as store, store.workflow("w").claim() as run:
        with run.autosave(every=0.01) as autosave:
            for step in range(5):
                autosave.set(run.step(f"{step}", lambda: [step]))  # noqa: B023
            with pytest.raises(InvalidArgumentError, match="can't save state"):
                autosave.set({1, 2})
        assert autosave.error is None
        assert store.workflow("w").restore().state == [4]  # type: ignore[union-attr]
        with pytest.raises(InvalidArgumentError, match="every must be a number of seconds above 0"):
            run.autosave(every=0)
