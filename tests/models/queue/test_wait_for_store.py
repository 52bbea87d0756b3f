"""With `wait_for_store`, a worker outlasts an outage at its start."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import pytest

import raftstate
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker import lifecycle
from raftstate.models.queue.worker.queue_loop import JobRunner
from raftstate.supervisor import LocalCluster
from tests.models.queue.faults import AWAY, fail_with
from tests.support.etcd_server import EtcdMissingError, EtcdServer
from tests.support.postgres_server import ON_POSTGRES, PostgresServer
from tests.support.waiting import HANG_S, until, until_async

WAITS = "the worker waits for its store"
TASKS = """
import raftstate

@raftstate.job
def typed(job, number: int) -> int:
    return 2 * number

@raftstate.job
async def typed_async(job, number: int) -> int:
    return 2 * number

def plain(job):
    return 2 * job.data

async def plain_async(job):
    return 2 * job.data
"""


async def double(job):
    return 2 * job.data


@pytest.mark.parametrize(
    "failing", [(JobRows, "read_limits"), (JobRows, "change_limits"), (JobRunner, "join")], ids=str
)
async def test_each_part_of_the_start_is_repeated_and_the_log_says_it_once(
    store, monkeypatch, caplog, failing
):
    await store.queue("q").add(21, id="j")
    errors, starts = [kind("away") for kind in (*lifecycle.OUTAGES, raftstate.LeaseNotFoundError)], []
    monkeypatch.setattr(lifecycle, "AGAIN_S", 0.0)
    monkeypatch.setattr(lifecycle, "_REMIND_S", HANG_S)
    fail_with(monkeypatch, *failing, errors)
    queue = store.queue("q", limit=1)
    await queue.work(double, until_empty=True, wait_for_store=True, on_start=partial(starts.append, 1))
    assert (errors, starts, await (await queue.job("j")).result()) == ([], [1], 42)
    assert (caplog.text.count(WAITS), caplog.text.count("the store answers after")) == (1, 1)


async def test_pauses_double_up_to_a_limit_and_a_long_wait_is_logged_again(store, monkeypatch, caplog):
    pauses = []
    monkeypatch.setattr(lifecycle.random, "uniform", lambda *bounds: pauses.append(bounds) or 0)
    monkeypatch.setattr(lifecycle, "_REMIND_S", 0)
    fail_with(monkeypatch, JobRows, "read_limits", [AWAY] * 7)
    await store.queue("q").work(double, until_empty=True, wait_for_store=True)
    assert pauses[:7] == [(each / 2, each) for each in (0.2, 0.4, 0.8, 1.6, 3.2, 5, 5)]
    assert caplog.text.count(WAITS) == 7


@pytest.mark.parametrize(
    ("kind", "waits"),
    [
        (raftstate.NoLeaderError, False),
        (raftstate.UnauthenticatedError, True),
        (raftstate.PermissionDeniedError, True),
        (raftstate.WrongClusterError, True),
        (raftstate.ClockOffsetError, True),
    ],
)
async def test_a_refusal_is_raised_and_without_the_option_an_outage_too(store, monkeypatch, kind, waits):
    fail_with(monkeypatch, JobRows, "read_limits", [kind("no")])
    with pytest.raises(kind):
        await store.queue("q").work(double, until_empty=True, wait_for_store=waits)


@pytest.mark.parametrize("how", ["stop", "stop before", "cancel"])
async def test_the_wait_can_be_ended_and_no_hook_runs(store, monkeypatch, caplog, how):
    monkeypatch.setattr(lifecycle, "AGAIN_S", 10 * HANG_S)
    fail_with(monkeypatch, JobRows, "read_limits", [AWAY])
    hooks = []
    hook = partial(hooks.append, 1)
    worker = store.queue("q").worker(double, wait_for_store=True, on_start=hook, on_stop=hook)

    async def work():
        async with worker:
            await worker.wait()

    task = asyncio.create_task(work())
    if how != "stop before":
        await until_async(lambda: WAITS in caplog.text)
    task.cancel() if how == "cancel" else worker.stop()
    await until_async(task.done)
    assert task.cancelled() if how == "cancel" else task.result() is None
    assert hooks == []


# -- the command, with real stores


@contextmanager
def stopped_cluster(folder):
    with LocalCluster(folder, nodes=1, port=0) as cluster:
        cluster.kill("n1")
        yield cluster.url, partial(cluster.restart, "n1")


@contextmanager
def stopped_etcd(folder):
    folder.mkdir()
    try:
        server = EtcdServer(folder)
    except EtcdMissingError as error:
        pytest.skip(str(error))
    with server:
        server.kill(server.addresses[0])
        yield server.url, partial(server.restart, server.addresses[0])


@contextmanager
def stopped_postgres(_folder):
    with PostgresServer() as server:
        url = server.new_url()
        server.stop()
        yield url, server.start


STORES = [stopped_cluster, stopped_etcd, pytest.param(stopped_postgres, marks=ON_POSTGRES)]


@contextmanager
def waiting_worker(folder, url, function, timeout_s):
    """Yield the command's process, once it has said that it waits."""
    (folder / "tasks.py").write_text(TASKS)
    log = folder / "worker.log"
    command = [sys.executable, "-m", "raftstate", "queue", "work", f"tasks:{function}", "--wait-for-store"]
    with (
        log.open("w") as output,
        subprocess.Popen(
            [*command, f"--url={url}", f"--timeout={timeout_s}"], cwd=folder, stderr=output
        ) as process,
    ):
        try:
            until(lambda: WAITS in log.read_text() or process.poll() is not None)
            assert process.poll() is None, log.read_text()
            yield process
        finally:
            process.kill()
    assert "Traceback" not in log.read_text()


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize("function", ["typed", "plain_async"])
@pytest.mark.parametrize("stopped", STORES)
def test_the_command_begins_when_its_store_does(tmp_path, stopped, function):
    with stopped(tmp_path / "store") as (url, start), waiting_worker(tmp_path, url, function, 2):
        start()
        with raftstate.connect(url, timeout=60) as store:
            assert store.queue(function).add(21).result(timeout=HANG_S) == 42


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize(
    ("function", "number", "code"),
    [
        ("plain", signal.SIGTERM, 143),
        ("typed_async", signal.SIGTERM, 143),
        ("typed", signal.SIGINT, 130),
        ("plain_async", signal.SIGINT, 130),
    ],
)
def test_a_signal_ends_the_command_while_it_waits(tmp_path, function, number, code):
    with (
        stopped_cluster(tmp_path / "store") as (url, _),
        waiting_worker(tmp_path, url, function, 0.2) as process,
    ):
        process.send_signal(number)
        assert process.wait(HANG_S) == code
