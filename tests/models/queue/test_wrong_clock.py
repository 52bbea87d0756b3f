"""A worker whose clock jumps loses its lease. Its jobs never see why."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.models.engines import engines  # noqa: F401 - a fixture
from tests.support.stores import emptied
from tests.support.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.gate,
    pytest.mark.in_clear,
    pytest.mark.skipif(not shutil.which("faketime"), reason="needs faketime, which Debian has"),
]

WORKER = """
import asyncio, select, sys, time
from pathlib import Path
import raftstate

time.sleep = lambda seconds: select.select([], [], [], seconds)  # some versions of faketime break it
url, folder, pool, moment = sys.argv[1], Path(sys.argv[2]), *sys.argv[3:]

def note(effect):
    with open(folder / "effects", "a") as file:
        print(effect, file=file)

def jump(at):
    if at == moment and not (folder / "jumped").exists():
        (folder / "jumped").touch()
        (folder / "next").write_text("+30d")
        (folder / "next").rename(folder / "clock")

def mail(at="in a step"):
    jump(at)
    with raftstate.connect(url, timeout=60) as store:
        store.conversation("c").append("shipped")

def ship():
    note("ship")
    jump("before a result")

def order(job):
    try:
        job.step("charge", note, "charge")
        jump("between steps")
        job.step("mail", mail)
        mail("outside a step")
        job.step("ship", ship)
        jump("before a wait")
        job.sleep("rest", 0.01)
        job.step("thank", note, "thank")
    except Exception as error:
        note(f"refund after {error!r}")
        raise

async def async_order(job):
    try:
        await job.step("charge", note, "charge")
        jump("between steps")
        await job.step("mail", asyncio.to_thread, mail)
        await asyncio.to_thread(mail, "outside a step")
        await job.step("ship", ship)
        jump("before a wait")
        await job.sleep("rest", 0.01)
        await job.step("thank", note, "thank")
    except Exception as error:
        note(f"refund after {error!r}")
        raise

async def main():
    async with raftstate.connect_async(url, timeout=60) as store:
        await store.queue("q", retries=0).work(async_order, until_empty=True)

if __name__ == "__main__":
    if pool == "tasks":
        asyncio.run(main())
    else:
        with raftstate.connect(url, timeout=60) as store:
            options = {"processes": 1} if pool == "processes" else {}
            store.queue("q", retries=0).work(order, until_empty=True, **options)
"""


@pytest.fixture
def url(engines):  # noqa: F811
    return emptied(engines.url("process"))


@pytest.mark.parametrize("pool", ["threads", "tasks", "processes"])
@pytest.mark.parametrize(
    "moment",
    ["between steps", "in a step", "outside a step", "before a result", "before a wait"],
)
def test_the_job_goes_on_once_the_clock_is_right(store, url, tmp_path: Path, pool, moment):
    job, log = store.queue("q").add(), tmp_path / "log"
    (tmp_path / "worker.py").write_text(WORKER)
    (tmp_path / "clock").write_text("+0")
    env = {
        "FAKETIME_TIMESTAMP_FILE": str(tmp_path / "clock"),
        "FAKETIME_NO_CACHE": "1",
    }
    faketime = ["faketime", "--exclude-monotonic", "-m", "-f", "+0", "env", "-u", "FAKETIME"]
    command = [*faketime, sys.executable, tmp_path / "worker.py", url, tmp_path, pool, moment]
    with log.open("w") as output:
        worker = subprocess.Popen(command, env=os.environ | env, stderr=output, start_new_session=True)
    try:
        until(lambda: "the worker has lost its lease" in log.read_text(), log.read_text)
        (tmp_path / "next").write_text("+0")
        (tmp_path / "next").rename(tmp_path / "clock")
        until(lambda: worker.poll() is not None, log.read_text)
    finally:
        if worker.poll() is None:
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
    job.refresh()
    assert (worker.returncode, job.status) == (0, "done"), log.read_text()
    assert (tmp_path / "effects").read_text().splitlines() == ["charge", "ship", "thank"]
    assert "ahead of the store's" in log.read_text()
    assert "Traceback" not in log.read_text()
