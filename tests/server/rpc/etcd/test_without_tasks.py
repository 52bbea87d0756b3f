"""Usual calls get no task, through any door."""

import asyncio
from pathlib import Path

import pytest

import raftstate
from raftstate.server.rpc.port import core


@pytest.fixture
async def tasks():
    """Collects the functions of the tasks that the port's code starts. A gateway's connection has one."""
    loop, started = asyncio.get_running_loop(), []
    folders = [Path(raftstate.__file__).parent / each for each in ("server/node/eager.py", "server/rpc")]

    def create(loop, coroutine, **options):
        if any(map(Path(coroutine.cr_code.co_filename).is_relative_to, folders)):
            started.append(coroutine.cr_code.co_qualname)
        return asyncio.Task(coroutine, loop=loop, **options)

    loop.set_task_factory(create)
    yield started
    loop.set_task_factory(None)


@pytest.mark.parametrize("token", ["", "app"])
async def test_a_small_write_or_read_gets_no_task(rig, door, tasks, token):
    if token:
        await rig.add_users()
    door.token = token
    for _ in range(2):  # the first calls open the connection
        tasks.clear()
        await door.put(b"a/1")
        assert (await door.range(key=b"a/1")).count == 1
        await door.delete(key=b"a/1")
    assert tasks == []
    await door.put(b"a/large", bytes(100_000))
    assert "Eager._rest" in tasks


async def test_a_renewal_gets_no_task(rig, tasks):
    await rig.grpc.call("LeaseGrant", ID=1, TTL=600)
    stream = rig.grpc.open("LeaseKeepAlive")
    for _ in range(3):
        await stream.write({"ID": 1})
        assert (await stream.read()).TTL == 600
    stream.cancel()
    assert set(tasks) <= {"Gate._recheck_callers"}  # all streams share it


@pytest.mark.parametrize("watch_s", [0, core.WATCH_S])
async def test_a_client_that_waits_for_headers_before_its_first_renewal_gets_them(rig, monkeypatch, watch_s):
    monkeypatch.setattr(core, "WATCH_S", watch_s)
    stream = rig.grpc.open("LeaseKeepAlive")
    await asyncio.wait_for(stream.initial_metadata(), 10)
    await stream.write({"ID": 1})
    assert (await stream.read()).ID == 1
    stream.cancel()
