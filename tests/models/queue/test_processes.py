"""Workers with child processes."""

from __future__ import annotations

import os
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

import raftstate
from tests.models.queue import bad_jobs

pytestmark = [pytest.mark.gate, pytest.mark.processes]


def test_a_crash_costs_its_job_alone_and_a_cancel_kills(url: str, tmp_path: Path) -> None:
    with raftstate.connect(url, timeout=60) as client:
        queue = client.queue("q", retries=0)
        with queue.worker(bad_jobs.plain, processes=1, ttl=600):
            with pytest.raises(raftstate.JobFailedError, match="its process was killed by SIGKILL"):
                queue.add("kill").result()
            with pytest.raises(raftstate.JobFailedError, match=r"SystemExit\(3\)"):
                queue.add("exit").result()
            report = queue.add("report", owner="ann")
            with pytest.raises(KeyError, match="8"):
                report.result()
            assert [line.message for line in report.logs()] == ["hello"]
            stuck = queue.add("keep the GIL")
            pid = next(update.data for update in stuck.follow() if update.kind == "progress")
            stuck.cancel()
            assert queue.add({"open": f"embedded:{tmp_path / 'other'}"}).result() is False
            with pytest.raises(ProcessLookupError):
                os.kill(pid, 0)


@pytest.mark.slow
async def test_children_are_renewed_and_one_that_can_t_start_costs_no_job(
    store: raftstate.AsyncClient,
) -> None:
    queue = store.queue("q", retries=0)
    jobs = [await queue.add() for _ in range(3)]
    with pytest.raises(raftstate.InvalidArgumentError, match="define it at the top of a module"):
        queue.worker(lambda _: None, processes=1)
    with pytest.raises(raftstate.FailedPreconditionError, match="can't start: OSError: no database"):
        await queue.work(bad_jobs.coroutine, processes=1, on_start=bad_jobs.refuse)
    await queue.work(bad_jobs.coroutine, processes=1, renew_after=2, until_empty=True)
    first, second, third = [await job.result() for job in jobs]
    assert first == second != third


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a child needs the GIL to end itself")
def test_a_child_ends_with_its_killed_parent(url: str) -> None:
    command = [sys.executable, "-m", "raftstate", "queue", "work", f"{bad_jobs.__name__}:plain", "--url", url]
    with raftstate.connect(url, timeout=60) as client:
        job = client.queue("plain").add("keep the GIL")
        with subprocess.Popen(
            [*command, "--processes=1", "--ttl=600", "--timeout=60"],
            cwd=Path(__file__).parents[3],
            stdout=subprocess.PIPE,
        ) as parent:
            try:
                next(update for update in job.follow() if update.kind == "progress")
            finally:
                parent.kill()
            killed_s = time.monotonic()
            assert select.select([parent.stdout], [], [], 60)[0], "the child still has its stdout open"
            print(f"\nthe child ended {time.monotonic() - killed_s:.3f} s after its parent was killed")


def charge_as_told(job) -> None:
    job.step(Path(job.data).read_text(), raftstate.idempotency_key)
    job.receive("go")


def test_a_child_process_knows_its_payments(url: str, tmp_path: Path) -> None:
    name = tmp_path / "name"
    with raftstate.connect(url, timeout=60) as client:
        queue = client.queue("q")
        job = queue.add(str(name), id="order-7")
        seen = []
        for code in "charge", "card", "charge":
            name.write_text(code)
            queue.work(charge_as_told, processes=1, until_empty=True)
            job.refresh()
            seen.append([wait.name for wait in job.waiting_for])
            if code == "charge" and job.status == "waiting":
                job.send("go", None)

    assert seen == [["go"], ["held: payment charge"], []]
    assert job._async._record.until_ms / 1_000 > time.time() + 29 * 86_400


def log_and_hang(job) -> None:
    job.log("begun")
    job.progress(1)
    time.sleep(600)


def test_a_cancel_ends_a_child_process_that_has_only_logged(url: str) -> None:
    with raftstate.connect(url, timeout=60) as client:
        queue = client.queue("q")
        job = queue.add()
        with queue.worker(log_and_hang, processes=1):
            next(update for update in job.follow() if update.kind == "progress")
            job.cancel()
            with pytest.raises(raftstate.JobFailedError, match="cancelled"):
                job.result()
