"""Runs real nodes with known faults. The chaos suite must find each fault."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.live import stage
from chaos.live.play import play
from chaos.live.verdict import Verdict, judge
from cluster.local import LocalServices
from tests.tools.chaos import broken

TRIES = 6
"""The number of runs. The suite finds a fault only if it disturbs the nodes at the right moment."""

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


async def find(
    folder: Path, kind: str, scenario: str, seconds: float, shows_fault: Callable[[Verdict], object]
) -> Verdict:
    """Play a scenario on faulty nodes until a verdict shows the fault; return that verdict.

    A negative verdict isn't enough, because a fault has several effects, and a run may meet only one.
    """
    for seed in range(TRIES):
        command = (sys.executable, "-m", "tests.tools.chaos.broken", kind, "serve")
        cluster = LocalServices(folder / f"{seed}", command=command, power=scenario == "power-cut")
        cluster.start()
        try:
            run = await play(cluster, scenario, seed=seed, seconds=seconds, tell=print)
        except TimeoutError:
            continue  # a node noticed that its disk has lost data, and ended
        finally:
            cluster.close()
        verdict = judge(run)
        if shows_fault(verdict):
            return verdict
    pytest.fail(f"the fault was not found in {TRIES} runs")


async def test_a_leader_that_answers_reads_without_a_quorum_is_found(tmp_path: Path) -> None:
    def has_stale_reads(verdict: Verdict) -> bool:
        return verdict.violations > 0 and any(each.bounded_stale for each in verdict.readers)

    verdict = await find(tmp_path, broken.reads_without_asking.__name__, "split-brain", 1, has_stale_reads)
    assert verdict.valid is False
    assert not verdict.lost


@pytest.mark.prove
async def test_a_store_that_applies_a_repeated_write_twice_is_found(tmp_path: Path) -> None:
    verdict = await find(
        tmp_path, broken.forgets_answers.__name__, "leader-pause", 30, lambda each: each.duplicated
    )
    assert verdict.valid is False


@pytest.mark.prove
@pytest.mark.root
@pytest.mark.skipif(
    os.geteuid() == 0 and "CI" not in os.environ and shutil.which("mkfs.ext4") is None,
    reason="mkfs.ext4 is not installed (e2fsprogs)",
)
async def test_a_store_that_acknowledges_before_it_syncs_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stage, "CAUGHT_UP_TIMEOUT_S", 10)
    verdict = await find(
        tmp_path, broken.acknowledges_before_the_disk.__name__, "power-cut", 1, lambda each: each.lost
    )
    assert verdict.valid is False
