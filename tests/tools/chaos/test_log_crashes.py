"""What a log keeps in a crash. Each test runs on the real log and on the simulated one."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from chaos.sim.world.cluster import SimCluster
from chaos.sim.world.log_disk import LogDisk, SimLog
from chaos.sim.world.throttle import HUNG
from raftstate.server.raft.types import Entry, HardState
from raftstate.server.storage.log.log import LogStore
from tests.server.storage.log_helpers import NO_LIMIT, reopen, run
from tests.server.storage.log_loop import Loop

Content = tuple[HardState, list[Entry]]
FIRST = HardState(1, 1, 0), run(1, 3)


def content(log: LogStore | SimLog) -> Content:
    first, last = log.first_index(), log.last_index()
    return log.initial_state()[0], log.entries(first, last + 1, NO_LIMIT) if last >= first else []


class Real:
    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._loop = Loop(path / "log")
        self.writer, self.done = self._loop.writer, self._loop.report("")
        self.reports, self.run_until = self._loop.reports, self._loop.run_until
        self._held = self._loop.hold_commits(monkeypatch)

    def begin_sync(self) -> None:
        self._held.wait_for_one()

    def end_sync(self) -> None:
        self._held.release()

    def crash(self) -> Content:
        image = shutil.copytree(self._loop.path, self._loop.path.with_name("image"))
        with closing(reopen(image)) as log:
            return content(log)

    def close(self) -> None:
        self._held.release(10)
        self._loop.close()


class Simulated:
    def __init__(self) -> None:
        self._cluster = SimCluster(0, 1)
        self._node = self._cluster.make_node(1)
        self._node.log_throttle.set(HUNG)
        self.writer = LogDisk(self._node, self._node.epoch)
        self.reports: list[BaseException | None] = []
        self.done = self.reports.append

    def run_until(self, reports: int) -> None:
        self._cluster.run_until(lambda: len(self.reports) >= reports)

    def begin_sync(self) -> None:
        self._cluster.run_for(0.01)

    def end_sync(self) -> None:
        self._node.log_throttle.set(0)
        self._cluster.time.settle()
        self._node.log_throttle.set(HUNG)

    def crash(self) -> Content:
        self._node.crash()
        return content(self._node.storage)


Log = Real | Simulated


def sync(log: Log, reports: int) -> None:
    """Let the disk make one transaction durable, and wait until there are so many reports in all."""
    log.begin_sync()
    log.end_sync()
    log.run_until(reports)


@pytest.fixture(params=["real", "simulated"])
def log(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Log]:
    """A log that holds `FIRST`. Its disk syncs only when the test says so."""
    made = Real(tmp_path, monkeypatch) if request.param == "real" else Simulated()
    made.writer.append(*FIRST, made.done)
    sync(made, 1)
    made.reports.clear()
    yield made
    if isinstance(made, Real):
        made.close()


def test_a_commit_index_alone_is_reported_at_once_and_forgotten(log: Log) -> None:
    log.writer.append(HardState(1, 1, 3), [], log.done)
    assert len(log.reports) == 1
    assert log.writer.outstanding_since_ns is None
    assert log.crash() == FIRST


def test_a_commit_index_behind_a_write_is_reported_after_it_and_forgotten(log: Log) -> None:
    log.writer.append(None, run(4, 4), log.done)
    log.begin_sync()
    log.writer.append(HardState(1, 1, 3), [], log.done)
    assert not log.reports
    log.end_sync()
    log.run_until(2)
    assert log.crash() == (HardState(1, 1, 0), run(1, 4))


def test_the_next_entry_saves_the_commit_index(log: Log) -> None:
    log.writer.append(HardState(1, 1, 3), [], log.done)
    log.writer.append(None, run(4, 4), log.done)
    sync(log, 2)
    assert log.crash() == (HardState(1, 1, 3), run(1, 4))


def test_a_term_and_a_vote_are_saved_with_the_commit_index(log: Log) -> None:
    log.writer.append(HardState(2, 0, 1), [], log.done)
    sync(log, 1)
    log.writer.append(HardState(2, 3, 2), [], log.done)
    sync(log, 2)
    assert log.crash() == (HardState(2, 3, 2), run(1, 3))


def test_waiting_appends_share_a_transaction_with_their_last_commit_index(log: Log) -> None:
    log.writer.append(None, run(4, 4), log.done)
    log.begin_sync()
    log.writer.append(None, run(5, 6), log.done)
    log.writer.append(HardState(2, 0, 0), run(6, 6, term=2), log.done)
    log.writer.append(HardState(2, 0, 5), [], log.done)
    log.end_sync()
    sync(log, 4)
    assert log.crash() == (HardState(2, 0, 5), run(1, 5) + run(6, 6, term=2))


def test_a_write_that_has_not_reached_the_disk_is_lost(log: Log) -> None:
    log.writer.append(HardState(2, 2, 3), run(4, 4, term=2), log.done)
    log.begin_sync()
    assert log.writer.outstanding_since_ns is not None
    assert not log.reports
    assert log.crash() == FIRST


def test_a_compaction_saves_the_commit_index_only_up_to_its_boundary(log: Log) -> None:
    log.writer.append(HardState(1, 1, 3), [], log.done)
    log.writer.compact(2, log.done)
    assert log.writer.outstanding_since_ns is None
    sync(log, 2)
    assert log.crash() == (HardState(1, 1, 2), run(3, 3))


def install(log: Log, publish: Callable[[], None]) -> None:
    """Begin an install, and let it replace the state."""
    log.writer.install(publish, HardState(2, 0, 9), 9, 2, log.done)
    if isinstance(log, Simulated):  # here that waits for the disk, too
        sync(log, 0)


def test_an_install_saves_its_commit_index_but_no_later_one(log: Log) -> None:
    install(log, lambda: None)
    log.writer.append(None, run(10, 10, term=2), log.done)
    sync(log, 1)
    sync(log, 2)
    log.writer.append(HardState(2, 0, 10), [], log.done)
    assert log.crash() == (HardState(2, 0, 9), run(10, 10, term=2))


def test_an_interrupted_install_leaves_the_new_state_with_the_old_log(log: Log) -> None:
    states = []
    install(log, lambda: states.append("new"))
    log.begin_sync()
    assert log.writer.outstanding_since_ns is not None
    assert (states, log.crash()) == (["new"], FIRST)


def test_a_simulated_crash_keeps_a_whole_transaction_or_nothing_of_it() -> None:
    lengths = set()
    for seed in range(20):
        log = Simulated()
        for index in (1, 2, 3):
            log.writer.append(HardState(1, 1, 0), run(index, index), log.done)
        sync(log, 1)
        log.writer.keep_some(random.Random(seed))
        lengths.add(len(log.crash()[1]))
    assert lengths == {1, 3}
