"""What typed jobs cost. With `-s`, the tests print their figures; they judge counts, and no times."""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate import AsyncJobContext
from raftstate.supervisor import LocalCluster
from tests.proofs.prove import map_worker
from tests.proofs.prove.map_worker import Squares

ROOT = Path(__file__).resolve().parents[3]
PAIRS, JOBS = 21, 100


@dataclass
class Mail:
    to: str
    order: int


@dataclass
class Sent:
    to: str
    parts: list[int]


async def send(mail: Mail) -> Sent:
    return Sent(mail.to, [mail.order])


async def send_plain(mail: dict[str, Any]) -> dict[str, Any]:
    return {"to": mail["to"], "parts": [mail["order"]]}


@raftstate.job
async def with_step(job: AsyncJobContext, mail: Mail) -> Sent:
    return await job.step("send", send, mail)


@raftstate.job
async def without_step(job: AsyncJobContext, mail: Mail) -> Sent:
    return await send(mail)


PLAIN_TWINS = {
    with_step: lambda job: job.step("send", send_plain, job.data),
    without_step: lambda job: send_plain(job.data),
}


@pytest.fixture(params=["folder", "nodes"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "folder":
        yield f"embedded:{tmp_path}"
        return
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster.url


async def revision(store: raftstate.AsyncClient) -> int:
    return (await store.range(b"a", b"b")).revision


async def cost_of_batch(
    store: raftstate.AsyncClient, definition: raftstate.Definition, is_typed: bool
) -> dict[str, float]:
    """Add jobs, work them off, and read their results."""

    async def plain(job: raftstate.AsyncJob) -> object:
        return await PLAIN_TWINS[definition](job)

    queue = store.queue(definition if is_typed else f"plain {definition.name}")
    began_s, cpu_s = time.perf_counter(), time.process_time()
    mail = Mail if is_typed else dict
    jobs = await asyncio.gather(*(queue.add(mail(to="ann@example.com", order=n)) for n in range(JOBS)))
    await (
        store.work(definition, until_empty=True) if is_typed else queue.work(plain, tasks=8, until_empty=True)
    )
    await asyncio.gather(*(job.result() for job in jobs))
    return {"time": time.perf_counter() - began_s, "CPU of this process": time.process_time() - cpu_s}


@pytest.mark.prove
@pytest.mark.timeout(900)
@pytest.mark.parametrize("definition", PLAIN_TWINS, ids=lambda each: each.name)
async def test_tell_what_a_typed_job_costs_beside_a_plain_one(
    url: str, definition: raftstate.Definition
) -> None:
    pairs = []
    async with raftstate.connect_async(url, timeout=60) as store:
        for number in range(1 + PAIRS):
            order = (True, False) if number % 2 else (False, True)
            pairs.append({is_typed: await cost_of_batch(store, definition, is_typed) for is_typed in order})
    for what in pairs.pop(0)[True]:  # the first pair warms up
        low, median, high = statistics.quantiles(pair[True][what] / pair[False][what] for pair in pairs)
        plain_us = statistics.median(pair[False][what] for pair in pairs) / JOBS * 1e6
        print(
            f"\n{what}: {median:.2f} times a plain job's {plain_us:.0f} us; quartiles {low:.2f}, {high:.2f}"
        )


@pytest.mark.prove
async def test_1000_tokens_in_10_seconds_take_at_most_120_commits(url: str) -> None:
    async def model() -> AsyncIterator[str]:
        began_s = time.monotonic()
        for number in range(1_000):
            await asyncio.sleep(began_s + number / 100 - time.monotonic())
            yield f"{number} "

    @raftstate.job
    async def ask(job: AsyncJobContext) -> str:
        return await job.stream("answer", model)

    async with raftstate.connect_async(url, timeout=60) as store, store.worker(ask):
        before = await revision(store)
        job = await store.queue(ask).add()
        text = "".join([event.data async for event in job.events() if event.kind == "token"])
        commits = await revision(store) - before
        assert text == await job.result(0) == "".join(f"{number} " for number in range(1_000))
    print(f"\n{commits} commits, from the job's adding to its end")
    assert commits <= 120


def run_worker(url: str, *, kill_after: int | None = None) -> Counter[str]:
    """Return how often the parent and each item have run. `kill_after`: a number of runs."""
    command = [sys.executable, "-m", map_worker.__name__, url, "60" if kill_after is None else "3"]
    runs: Counter[str] = Counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as worker:
        try:
            for number, line in enumerate(worker.stdout, 1):
                runs[line.strip()] += 1
                if number == kill_after:
                    worker.kill()
            assert kill_after is not None or worker.wait() == 0
        finally:
            worker.kill()
    return runs


@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "at_once", "is_killed"),
    [
        pytest.param(150, 10, True, marks=pytest.mark.gate),
        *(
            pytest.param(5_000, at_once, is_killed, marks=pytest.mark.prove)
            for at_once in (None, 10)
            for is_killed in (False, True)
        ),
    ],
)
def test_a_large_map_ends_on_one_thread_and_repeats_no_finished_item(
    tmp_path: Path, count: int, at_once: int | None, is_killed: bool
) -> None:
    url, began_s = f"embedded:{tmp_path}", time.monotonic()
    with raftstate.connect(url, timeout=60) as store:
        job = store.queue(map_worker.squares).add(Squares(count, at_once))
        before, finished = Counter[str](), set[str]()
        if is_killed:
            before = run_worker(url, kill_after=count // 3)
            finished = {str(each.data) for each in store.queue(map_worker.square).jobs(status="done")}
            assert 0 < len(finished) < count
        after = run_worker(url)
        assert job.result(0) == [number**2 for number in range(count)]
        assert store.queue(map_worker.square).stats().done == count
    parent_runs = before.pop("parent", 0) + after.pop("parent")
    assert after == Counter({str(number) for number in range(count)} - finished)
    print(
        f"\n{time.monotonic() - began_s:.1f} s, {parent_runs} runs of the parent; {len(finished)} items had"
        f" finished at a kill, and {len(before.keys() - finished)} were cut off"
    )
