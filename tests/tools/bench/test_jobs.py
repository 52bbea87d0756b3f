"""Tests the benchmark of job queues."""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path

import pytest

from bench import jobs
from bench.job_worker import workers
from bench.processes import cpu_of_descendants
from bench.queues import system
from chaos.errors import UnavailableError
from tests.support.waiting import until_async
from tests.tools.bench.running import bench, skip_if

SYSTEMS = [
    "raftstate",
    "raftstate-embedded",
    "raftstate-sqlite",
    "procrastinate",
    "procrastinate-standby",
    "dramatiq",
]


@pytest.mark.processes
@pytest.mark.parametrize(
    "name",  # our own adapters use inner modules, so any change may break them
    [
        pytest.param(name, marks=pytest.mark.gate if "raftstate" in name else pytest.mark.slow)
        for name in SYSTEMS
    ],
)
async def test_a_queue_is_empty_only_after_a_worker_has_done_its_job(name: str) -> None:
    skip_if(system(name).missing())
    # Not in `tmp_path`: if root runs the tests, PostgreSQL's user can't enter that.
    with tempfile.TemporaryDirectory() as scratch, system(name).serve(Path(scratch)) as server:
        async with system(name).connect(server.address, 1) as queue:
            assert await queue.is_empty()
            await queue.add([{"sent_s": 0}], 1)
            async with workers(name, server.address_for_workers, 1, 1) as started:
                assert {os.getpid(), started.processes[0].pid} <= cpu_of_descendants().keys()
                assert not await queue.is_empty()
                started.tell("work")
                assert float(await started.hear()) > 0
                await until_async(queue.is_empty)


@pytest.mark.slow
@pytest.mark.processes
async def test_a_worker_that_ends_is_reported() -> None:
    with pytest.raises(UnavailableError, match="a worker has ended"):
        async with workers("nosuch", "", 1, 1):
            pass


@pytest.mark.slow
@pytest.mark.processes
def test_jobs_returns_the_figures_of_each_system() -> None:
    for peer in jobs.PEERS:
        skip_if(system(peer).missing())
    done = bench("jobs", "--jobs", "20", "--workers", "1", "--delayed", "20", "--runs", "1", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    assert {"machine", "commit"} < figures.keys()
    assert (figures["jobs"], figures["workers"], list(figures["systems"])) == (20, 1, SYSTEMS)
    for its in figures["systems"].values():
        assert min(its[name] for name in ("added_per_s", "done_per_s", "cpu_us_per_job", "begin_ms")) > 0
    rate = {name: its["done_per_s"] for name, its in figures["systems"].items()}
    for peer in jobs.PEERS:
        assert figures["ratio"][peer]["done_per_s"] == round(rate["raftstate"] / rate[peer], 3)
    assert min(figures["look_ms"].values()) > 0
