"""The log keeps to its margin, however long its node has run."""

from __future__ import annotations

import gc
import sys
from pathlib import Path

import pytest

from tests.server.node.files.rig import MARGIN_BYTES, Rig, until_durable
from tests.support.waiting import until_async

SMALL, LARGE = [100] * 300, [1 << 20] * 3


async def write(rig: Rig, sizes: list[int]) -> None:
    """Apply an entry for each size, and wait for their checkpoint and its cuts."""
    await rig.apply(*(rig.entry(rig.puts(["k"], bytes(size))) for size in sizes))
    await until_async(lambda: not rig.applier.checkpoints.is_under_way)
    rig.applier.between_transactions(rig.applier.checkpoints.take)
    await until_durable(rig, rig.index)
    await until_async(lambda: not rig.applier.checkpoints.is_under_way and not rig.applier.log.is_under_way)


@pytest.mark.parametrize("restarts", [False, True], ids=["one run", "restarts"])
async def test_the_log_keeps_most_of_its_margin_of_bytes_and_no_more(tmp_path: Path, restarts: bool) -> None:
    rig = Rig(tmp_path)
    for sizes in (SMALL, LARGE, LARGE, [300_000] * 9, [300_000] * 9):
        await write(rig, sizes)
        assert rig.log.size_bytes() <= MARGIN_BYTES
        if restarts:
            assert await rig.close()
            rig = Rig(tmp_path, create=False)
    assert rig.log.size_bytes() > MARGIN_BYTES // 2
    await rig.close()


@pytest.mark.parametrize("sizes", [SMALL + LARGE * 2, LARGE * 2 + SMALL], ids=["small first", "large first"])
async def test_a_start_cuts_a_log_that_earlier_runs_left_too_large(tmp_path: Path, sizes: list[int]) -> None:
    rig = Rig(tmp_path)
    rig.events.log_needed_from = lambda: 1
    await write(rig, sizes)
    assert await rig.close()
    rig = Rig(tmp_path, create=False)
    rig.applier.start()
    await until_async(lambda: not rig.applier.log.is_under_way)
    assert rig.log.size_bytes() <= MARGIN_BYTES
    assert rig.log.first_index() < rig.index
    await rig.close()


@pytest.mark.parametrize(("sizes", "is_overdue"), [(LARGE * 2, False), (LARGE * 3, True)])
async def test_a_cut_is_overdue_at_twice_the_margin(rig: Rig, sizes: list[int], is_overdue: bool) -> None:
    asked: list[bool] = []
    rig.events.may_cut = lambda is_overdue: bool(asked.append(is_overdue))
    await write(rig, sizes)
    assert asked[-1] == is_overdue


@pytest.mark.gate
async def test_a_node_keeps_no_memory_for_the_writes_that_its_log_has_dropped(rig: Rig) -> None:
    rig.applier.log._margin_entries = 10
    blocks = []
    for _ in range(3):
        for _ in range(500):
            await rig.apply(rig.entry(rig.puts(["k"], b"v")))
        await write(rig, [1] * 20)
        gc.collect()
        blocks.append(sys.getallocatedblocks())
    assert blocks[2] - blocks[1] < 500
