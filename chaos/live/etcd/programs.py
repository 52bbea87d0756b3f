"""Runs a lock's worker and a watch at each node, and one more watch that moves from node to node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import grpc.aio

from chaos.history import Recorder
from chaos.live.etcd.calls import Calls
from chaos.live.etcd.load import WATCHED_PREFIX
from chaos.live.etcd.locks import LockWorkers
from chaos.live.etcd.watches import Change, Received, watch
from chaos.live.readers import END_KEY
from raftstate.client import AsyncClient

STAY_S = 1.5
"""Shorter than a cut, so that the moving watch also resumes at a node that is behind it."""


class EtcdPrograms:
    """`locks` records the workers' operations, and `now_ns` returns the time since the run began."""

    def __init__(self, locks: Recorder, now_ns: Callable[[], int]) -> None:
        self._workers = LockWorkers(locks, now_ns)
        self._channels: list[grpc.aio.Channel] = []
        self._working: list[asyncio.Task[None]] = []
        self._watching: list[asyncio.Task[None]] = []
        self.watches: list[Received] = []
        self.changes: list[Change] = []
        """What each watch should have got. `read_changes` fills it."""

    def start(self, endpoints: Mapping[str, str]) -> None:
        """Start the workers and the watches."""
        for name, endpoint in endpoints.items():
            self._channels.append(grpc.aio.insecure_channel(endpoint))
            calls = Calls(self._channels[-1], require_leader=False)
            self._working.append(asyncio.create_task(self._workers.work(calls)))
            self._watch(f"at {name}", [calls], None)
        self._watch("across nodes", [Calls(each, require_leader=True) for each in self._channels], STAY_S)

    async def stop(self) -> None:
        """Stop the workers. The outcomes of their open operations stay unknown."""
        await _cancel(self._working)

    async def read_changes(self, client: AsyncClient) -> None:
        """Read the history up to the write of `END_KEY`, without etcd's API."""
        async for event in client.watch(prefix=WATCHED_PREFIX, start_revision=1):
            self.changes.append(Change(event.revision, event.key, event.value))
            if event.key == END_KEY.encode():
                return

    def have_watched_all(self) -> bool:
        """Return whether each watch has reached the last of `changes`."""
        return all(each.revision >= self.changes[-1].revision for each in self.watches)

    async def close(self) -> None:
        """Stop the watches, and close all connections."""
        await _cancel(self._watching)
        for channel in self._channels:
            await channel.close()

    def _watch(self, where: str, nodes: list[Calls], stay_s: float | None) -> None:
        self.watches.append(Received(where))
        self._watching.append(asyncio.create_task(watch(self.watches[-1], nodes, stay_s)))


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    """Raises the error of a task that has crashed."""
    for task in tasks:
        task.cancel()
    for outcome in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(outcome, Exception):
            raise outcome
