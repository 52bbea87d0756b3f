"""Workflows in a real store, with both the async and the sync client."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftstate


def state(turns: int) -> list[str]:
    return [f"turn {turn}: {turn * 7919:x}" for turn in range(turns)]


@pytest.mark.gate
def test_checkpoints_work_after_their_base_was_deleted(tmp_path: Path) -> None:
    with raftstate.connect(f"embedded:{tmp_path / 's'}") as store:
        job = store.workflow("job")
        assert [job.checkpoint(state(turns)).kind for turns in (50, 51)] == ["base", "delta"]
        store.delete(b"\x07workflow", prefix=True)
        made = [job.checkpoint(state(turns)) for turns in (52, 53)]
        assert [checkpoint.kind for checkpoint in made] == ["base", "delta"]
        restored = store.workflow("job").restore()
        assert restored is not None
        assert (restored.state, restored.checkpoint) == (state(53), made[1])
        assert store.workflow("job").list() == made[::-1]


async def test_checkpoints_of_the_async_client_work_after_their_base_was_deleted(tmp_path: Path) -> None:
    async with raftstate.connect_async(f"embedded:{tmp_path / 's'}") as store:
        job = store.workflow("job")
        await job.checkpoint(state(50))
        await store.delete(b"\x07workflow", prefix=True)
        made = await job.checkpoint(state(51))
        restored = await store.workflow("job").restore()
        assert restored is not None
        assert (restored.state, restored.checkpoint) == (state(51), made)
