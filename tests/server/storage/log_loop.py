"""A log's writer, and an event loop that runs only when a test says so."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from pathlib import Path

import lmdb
import pytest

from raftstate.server.raft.types import Entry, HardState
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from tests.server.storage.log_helpers import new_log


class Loop:
    """A log with its writer. The test itself runs the callbacks that the writer posts to the event loop."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log: LogStore = new_log(path)
        self.posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.now_ns = 0
        self.reserves = 0
        """How often reserved space can still be released."""
        self.writer = LogWriter(self.log, self.posted.put, clock_ns=lambda: self.now_ns, release=self.release)
        self.reports: list[tuple[str, BaseException | None]] = []

    def release(self) -> bool:
        self.reserves -= 1
        return self.reserves >= 0

    def append(self, name: str, entries: list[Entry], hard_state: HardState | None = None) -> None:
        self.writer.append(hard_state, entries, self.report(name))

    def report(self, name: str) -> Callable[[BaseException | None], None]:
        return lambda error: self.reports.append((name, error))

    def run_until(self, reports: int) -> list[tuple[str, BaseException | None]]:
        """Run the posted callbacks until there are `reports` reports."""
        while len(self.reports) < reports:
            self.posted.get(timeout=30)()
        return self.reports

    def hold_commits(self, monkeypatch: pytest.MonkeyPatch) -> HeldCommits:
        return HeldCommits(monkeypatch, self.log)

    def close(self) -> None:
        self.writer.close()
        while not self.posted.empty():
            self.posted.get()()
        self.log.close()


class HeldCommits:
    """Makes the log's commits wait until the test lets them continue or fail."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, log: LogStore) -> None:
        self.started = threading.Semaphore(0)
        self.released = threading.Semaphore(0)
        self.error: Exception | None = None
        self.commits = 0
        monkeypatch.setattr(log, "_commit", self._commit)

    def _commit(self, txn: lmdb.Transaction[memoryview]) -> None:
        self.started.release()
        assert self.released.acquire(timeout=30)
        if self.error is not None:
            txn.abort()
            raise self.error
        txn.commit()
        self.commits += 1

    def wait_for_one(self) -> None:
        assert self.started.acquire(timeout=30)

    def release(self, count: int = 1) -> None:
        self.released.release(count)


def transaction_id(log: LogStore) -> int:
    return int(log._environment.info()["last_txnid"])
