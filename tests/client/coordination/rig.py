"""Moves the clocks of leases, and takes locks away from their holders."""

from __future__ import annotations

import asyncio

import raftstate
from raftstate.client.coordination.lock import AsyncLock
from raftstate.errors import LockLostError
from raftstate.pb.v1 import common_pb2
from tests.client.fake_cluster import refuse
from tests.support.waiting import until

NO_LEADER = refuse(common_pb2.ERROR_CODE_NO_LEADER)


class Clock:
    """Stands still until it is moved."""

    def __init__(self) -> None:
        self.now_s = 1_000.0

    def __call__(self) -> float:
        return self.now_s


def keeper_tasks() -> list[asyncio.Task[None]]:
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("raftstate-lease")]


def lose(store: raftstate.Client, claim: raftstate.Lock | raftstate.Leadership) -> None:
    """Delete the key of a lock or a leadership, and wait until its holder has heard of it."""
    store.delete(claim.key)
    until(lambda: is_lost(claim))


def advance_clock(seconds: float) -> None:
    """Advance the clock of this test's event loop, so that the timers within this time are due."""
    loop = asyncio.get_running_loop()
    now_s = loop.time
    loop.time = lambda: now_s() + seconds  # type: ignore[method-assign]


def is_lost(lock: AsyncLock | raftstate.Lock | raftstate.Leadership) -> bool:
    try:
        lock.check()
    except LockLostError:
        return True
    return False
