"""Worker processes with wrong clocks do jobs, while they are killed and paused at random.

There are two witnesses: a watch that sees each change of each job in the store, and what the workers print.
With `-s`, the test also tells how soon the jobs of killed workers began again.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

import pytest

import raftstate
from raftstate.models import AsyncQueue
from raftstate.models.codec import codec
from raftstate.models.queue.stored.record import JobRecord
from raftstate.supervisor import LocalCluster
from tests.proofs.prove.job_worker import TTL_S
from tests.proofs.prove.workers import Try, Workers
from tests.support.etcd_server import EtcdServer, needs_etcd

GROUPS = 100
JOBS_PER_FAULT = 100
"""Faults come by progress and not by time, so that a slow machine does not only start processes."""


def group_of(number: int) -> str | None:
    return str(number // 2 % GROUPS) if number % 2 else None


async def play(
    store: raftstate.AsyncClient, queue: AsyncQueue, workers: Workers, jobs: int
) -> list[JobRecord]:
    """Return each state of each job, in the order of their revisions."""
    claims = {}
    history, undone = [], set(map(str, range(jobs)))
    async with store.watch(prefix=queue._rows.key("record")) as watch, asyncio.TaskGroup() as tasks:
        for first in range(0, jobs, GROUPS):
            numbers = range(first, first + GROUPS)
            await asyncio.gather(*(queue.add(id=str(each), group=group_of(each)) for each in numbers))
        workers.start()
        while undone:
            event = await watch.next(timeout=120)
            history.append(queue._rows.decode(event.value, event.revision))
            if claim := claims.pop(event.key, None):
                workers.released_s[claim] = time.monotonic()
            if history[-1].status == "running":
                claims[event.key] = history[-1].id, event.revision
            elif history[-1].status == "done":
                undone.discard(history[-1].id)
                if len(undone) % JOBS_PER_FAULT == 0:
                    tasks.create_task(workers.harm_one())
    return history


def check_history(history: list[JobRecord], jobs: int) -> list[tuple[str, int]]:
    """Check what the store has recorded. Return job and token of each try that was not taken over."""
    last: dict[str, JobRecord] = {}
    lines = defaultdict(list)
    for number in range(jobs):
        lines[group_of(number)].append(str(number))
    recorded = []
    for job in history:
        before, last[job.id] = last.get(job.id), job
        assert before is None or before.status != "done", "a job that was done has changed"
        if job.status == "running":
            assert before.status == "waiting"
            assert job.group is None or job.id == lines[job.group][0], (
                "an earlier job of its group is not done"
            )
        elif job.status == "done":
            assert (before.status, before.revision) == ("running", codec.decode(job.result))
            lines[job.group].remove(job.id)
        if before is not None and before.status == "running":
            has_raised = job.tries == before.tries and job.failure and job.failure.text == "TimeoutError"
            if job.status == "done" or has_raised:
                recorded.append((job.id, before.revision))
    assert not any(lines.values())
    return recorded


def check_groups(tries: list[Try]) -> None:
    """Check that no two of these tries of a group have overlapped in real time."""
    groups = defaultdict(list)
    for each in sorted(tries, key=lambda each: each.begins_s):
        groups[group_of(int(each.id))].append(each)
    del groups[None]
    assert [
        pair for line in groups.values() for pair in pairwise(line) if pair[0].ends_s > pair[1].begins_s
    ] == []


def restarts_s(tries: dict[tuple[str, int], Try], workers: Workers) -> list[tuple[float, float]]:
    """Return the times from a kill until a job that it has cut off waited again, and until it began again."""
    return [
        (workers.released_s[key] - one.killed_s, later.begins_s - one.killed_s)
        for (key, one), (_, later) in pairwise(sorted(tries.items()))
        if one.id == later.id and one.ends_s is None and one.killed_s and later.begins_s > one.killed_s
    ]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kind", "jobs", "processes"),
    [
        ("three nodes", 400, 4),
        pytest.param("three nodes", 5_000, 10, marks=pytest.mark.prove),
        pytest.param("etcd", 5_000, 10, marks=[pytest.mark.prove, needs_etcd]),
    ],
)
async def test_each_job_is_recorded_as_done_once_and_groups_keep_their_turns(
    kind: str, jobs: int, processes: int, tmp_path: Path
) -> None:
    with EtcdServer(tmp_path) if kind == "etcd" else LocalCluster(tmp_path / "nodes", port=0) as server:
        workers = Workers(server.url, tmp_path, processes)
        async with raftstate.connect_async(server.url, timeout=60) as store:
            queue = store.queue("q")
            try:
                history = await play(store, queue, workers, jobs)
            finally:
                workers.close()
            stats = await queue.stats()
    assert (stats.done, stats.waiting, stats.delayed, stats.running, stats.dead) == (jobs, 0, 0, 0, 0)
    tries, recorded = workers.tries(), check_history(history, jobs)
    # A try that was taken over does not count: nothing can stop a process that stands still.
    check_groups([tries[each] for each in recorded])
    again_s = restarts_s(tries, workers)
    assert (workers.faults["pauses"] > 0, again_s != []) == (True, True), "no fault has hit a job"
    print(f"\n{kind}: {dict(workers.faults)}; {len(tries)} tries, {len(tries) - len(recorded)} taken over")
    print(f"{len(again_s)} jobs of killed workers, whose lease was {TTL_S} s:")
    for what, times_s in zip(("waited", "began"), zip(*again_s, strict=True), strict=True):
        print(
            f"  {what} again after {statistics.median(times_s):.2f} s (median), {max(times_s):.2f} s at most"
        )
