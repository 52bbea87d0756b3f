"""Released workers and this code give the steps of a child or a scheduled run the same idempotency keys."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from raftstate.models.queue.stored.schedules import fire
from tests.compat.releases import NEWEST, UNBOUNDED, UNHELD, UNTIMED
from tests.models.queue.queues import Clock, clock  # noqa: F401
from tests.support.commands import Run

pytestmark = [pytest.mark.slow, pytest.mark.processes]

_RELEASED_WORKER = """
import sys, raftstate

def charge():
    print(raftstate.idempotency_key())
    raise ConnectionError

with raftstate.connect(sys.argv[1], timeout=60) as store:
    queue = store.queue("payment", retries=0)
    queue.work(lambda job: job.step("charge", charge), until_empty=True, threads=1)
    queue.retry_all()
"""


@pytest.mark.parametrize("release", [UNHELD, UNTIMED, UNBOUNDED, NEWEST])
async def test_the_release_takes_such_jobs_and_keeps_their_keys_and_times(
    release: str,
    tmp_path: Path,
    clock: Clock,  # noqa: F811
    run: Run,
) -> None:
    try:
        *python, _, _, _ = released_command(tmp_path / "release", release)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history

    def released(*arguments: object) -> str:
        command = [*python, *map(str, arguments)]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    async def order(job: raftstate.AsyncJob) -> None:
        clock.now_s += 3_600
        await job.start("pay", "payment")

    async def pay(job: raftstate.AsyncJob) -> None:
        await job.step("charge", lambda: keys.append(raftstate.idempotency_key()))

    clock.now_s -= 10 * 365 * 86_400  # before the release's clock
    first, second, third = (f"sqlite:///{tmp_path}/{name}.db" for name in "abc")
    async with raftstate.connect_async(first, timeout=60) as store:
        payments = store.queue("payment")
        await payments.add(id="hourly", cron="@hourly")
        await store.queue("order").add()
        await store.queue("order").work(order, until_empty=True)
        clock.now_s += 60
        await payments.limits()
        assert await fire(payments._rows, await payments._rows.get("hourly"))
        await (await payments.job("hourly")).delete()
        times = {job.id: job.created_at async for job in payments.jobs()}

    released_keys = released("-c", _RELEASED_WORKER, first).split()
    assert len(set(released_keys)) == 2
    released("-m", "raftstate.cli", "export", tmp_path / "released.jsonl", "--url", first)
    assert run("export", tmp_path / "own.jsonl", "--url", first).code == 0
    assert run("import", tmp_path / "released.jsonl", "--url", second).code == 0
    assert run("import", tmp_path / "own.jsonl", "--url", third).code == 0
    released("-m", "raftstate.cli", "import", tmp_path / "own.jsonl", "--url", f"sqlite:///{tmp_path}/d.db")

    for url in first, second, third:
        keys: list[str] = []
        async with raftstate.connect_async(url, timeout=60) as store:
            await store.queue("payment").work(pay, until_empty=True)
            assert {job.id: job.created_at async for job in store.queue("payment").jobs()} == times
        assert sorted(keys) == sorted(released_keys)
