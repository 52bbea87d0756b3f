"""A `FakeCluster` with watches on its machine's changes. Each client has its own `FakeWatches`."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import raftstate
from raftstate.client.connection import connections
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.transport import Transport
from raftstate.client.watch.stream import Watcher
from raftstate.errors import (
    LockLostError,
)
from raftstate.pb.v1 import watch_pb2
from raftstate.server.machine.rows.layout import ChangeKind, KeyChange
from raftstate.server.machine.types import ItemResult
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_watch import FakeWatches, deletion, put
from tests.server.machine.rig import changes_from


class WatchedCluster(FakeCluster):
    """`watches` has the `FakeWatches` of each client, in the order of their first calls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.history: list[watch_pb2.Event] = []
        self.watches: list[FakeWatches] = []
        monkeypatch.setattr(connections, "Watcher", self._watcher)

    def connect(self) -> raftstate.AsyncClient:
        return raftstate.connect_async(self.url)

    def watched_keys(self, client: int) -> list[bytes]:
        """Return the keys that a client watches now, in order."""
        node = self.watches[client].serving
        stream = None if node is None else node.stream
        return [] if stream is None else [watch.create.key for watch in stream.watches.values()]

    def keys(self) -> list[bytes]:
        """Return all existing keys."""
        there = {}
        for event in self.history:
            there[event.kv.key] = not event.kind
        return sorted(key for key in there if there[key])

    def _watcher(self, transport: Transport, tracker: LeaderTracker, _timeout_s: float) -> Watcher:
        watches = FakeWatches(history=self.history, revision=self.rig.machine.revision)
        self.watches.append(watches)
        watches.watcher = Watcher(watches, watches.tracker)
        return watches.watcher

    def _run(self, item: Any) -> list[ItemResult]:
        results = super()._run(item)
        self._publish()
        return results

    def _publish(self) -> None:
        revision = self.history[-1].kv.mod_revision + 1 if self.history else 2
        for at, _, change in changes_from(self.rig.tables, revision):
            self.history.append(_event(at, change))
        for watches in self.watches:
            watches.revision = self.rig.machine.revision
            watches.compacted = self.rig.machine.compacted_revision
            watches.apply()


def _event(revision: int, change: KeyChange) -> watch_pb2.Event:
    if change.kind is ChangeKind.DELETE:
        return deletion(change.key, revision)
    event = put(change.key, revision, change.value)
    event.kv.create_revision = change.create_revision
    event.kv.version = change.version
    event.kv.lease = change.lease
    return event


def lose(store: raftstate.Client, claim: raftstate.Lock | raftstate.Leadership) -> None:
    """Delete the key of a lock or a leadership, and wait until its holder has heard of it."""
    store.delete(claim.key)
    for _ in range(1_000):
        try:
            claim.check()
        except LockLostError:
            return
        threading.Event().wait(0.01)
    raise AssertionError("the holder has not heard of the loss")


def advance_clock(seconds: float) -> None:
    """Advance the clock of this test's event loop, so that the timers within this time are due."""
    loop = asyncio.get_running_loop()
    now_s = loop.time
    loop.time = lambda: now_s() + seconds  # type: ignore[method-assign]
