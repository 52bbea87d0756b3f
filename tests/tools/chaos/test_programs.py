"""Runs the product's client library in the simulator, and checks that the simulator finds faults in it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from chaos.invariants import Violation
from chaos.sim.run.faults import Fault
from chaos.sim.run.simulation import Simulation
from chaos.sim.world.buffered_tables import BufferedTables, View
from chaos.sim.world.clock import SimTime
from chaos.sim.world.loop import SimLoop
from raftstate.client import AsyncClient
from raftstate.client.batching.ledger import Ledger, Write
from raftstate.client.batching.pipeline import Pipeline
from raftstate.errors import DeadlineError, NoLeaderError, RaftstateError
from raftstate.server.node.consensus.freshness import Confirmed, Freshness
from raftstate.server.node.reader import LocalReader
from raftstate.server.node.watch import groups
from raftstate.server.node.watch.stream import Watches


def run_all(time: SimTime) -> None:
    while time._soon or time._heap:
        time.step()


@pytest.mark.parametrize("now_ns", [1_000_000_000, 1_234_567_891, 57_600_000_003])
def test_a_timer_is_never_early(now_ns: int) -> None:
    time = SimTime()
    time.now_ns = now_ns
    loop = SimLoop(time)
    late: list[float] = []
    for tenths in range(1, 200):
        when = loop.time() + tenths / 7_000
        loop.call_at(when, lambda when=when: late.append(loop.time() - when))  # type: ignore[misc]
    run_all(time)
    assert len(late) == 199
    assert all(0 <= each < 5e-9 for each in late)


def test_coroutines_run_in_simulated_time() -> None:
    time = SimTime()
    loop = SimLoop(time)
    told: list[object] = []

    async def wait(seconds: float) -> None:
        try:
            async with asyncio.timeout(1.0):
                await asyncio.sleep(seconds)
                told.append((seconds, round(loop.time(), 3)))
        except TimeoutError:
            told.append((seconds, "too long"))
        told.append(await asyncio.get_running_loop().run_in_executor(None, lambda: seconds * 2))

    with loop.running():
        for seconds in (2.0, 0.5):
            loop.create_task(wait(seconds))
        run_all(time)
    assert told == [(0.5, 1.5), 1.0, (2.0, "too long"), 4.0]


@pytest.mark.parametrize("error", [Violation("planted", "in a task"), ValueError("planted")])
def test_an_exception_that_nobody_awaits_ends_the_run(error: BaseException) -> None:
    time = SimTime()
    loop = SimLoop(time)

    async def fail() -> None:
        await asyncio.sleep(0.1)
        raise error

    with loop.running():
        loop.create_task(fail())
        with pytest.raises(type(error), match="planted"):
            run_all(time)


@pytest.mark.gate
def test_without_faults_the_library_s_writes_succeed_and_its_watch_is_complete() -> None:
    simulation = Simulation(4, 20.0, [])
    run = simulation.go()
    assert run.violation == ""
    done = [event.outcome for event in run.events if event.process // 10 == 2]
    assert len(done) > 50
    assert done.count("never") == 0
    assert done.count("info") < 0.1 * len(done)  # writes whose client stopped waiting
    [watched] = simulation.programs.told
    written = [event for event in run.events if event.f != "read" and event.outcome == "ok"]
    assert len(watched.events) >= len(written)


# -- faults that the simulator must find


def found(kind: str, seeds: int = 8, by: str = "") -> str:
    """Run seeds with faults of one kind; return the first violation that begins with `by`, or ""."""
    for seed in range(1, seeds + 1):
        faults = [Fault(at / 2, kind, 0.6, at * 0.29 % 1, at * 0.37 % 1) for at in range(4, 50, 3)]
        run = Simulation(seed, 27.0, faults).go()
        if run.violation and run.violation.startswith(by):
            return run.violation
    return ""


@pytest.mark.slow
def test_a_library_that_repeats_unanswered_writes_under_new_serials_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broken = Ledger.stream_broken

    def forget(self: Ledger) -> None:
        """Send unanswered writes again with new serials."""
        for write in [write for write in self._open.values() if write.batch is not None]:
            del self._open[write.serial]
            write.serial, write.batch = 0, None
            self.queue.append(write)
        broken(self)

    monkeypatch.setattr(Ledger, "stream_broken", forget)
    assert found("crash").startswith("exactly_once: ")


@pytest.mark.slow
def test_a_library_that_repeats_unanswered_writes_in_a_new_session_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def renew(self: Ledger, _reason: RaftstateError) -> None:
        self._queue_resends()
        for write in self._open.values():
            write.serial = 0
        self._open.clear()
        self._given_up.clear()

    monkeypatch.setattr(Ledger, "session_lost", renew)
    assert found("lost-session").startswith("exactly_once: ")


@pytest.mark.gate
def test_a_watch_that_misses_a_change_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    news = Watches.next

    async def lossy(self: Watches) -> Any:
        found = await news(self)
        if found.revision % 50 == 0 and found.events:
            return type(found)(found.revision, found.applied_index, found.created)
        return found

    monkeypatch.setattr(Watches, "next", lossy)
    assert found("transfer").startswith("watches: ")


@pytest.mark.slow
def test_a_bounded_read_that_is_older_than_its_bound_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def believe(self: Freshness, *_limits: int) -> Confirmed:
        return Confirmed(self._clock.boot_ns(), self._wall_ahead_ns(), self._applied_index())

    monkeypatch.setattr(Freshness, "within", believe)
    assert found("pause", seeds=30).startswith("views: ")


@pytest.mark.slow
def test_a_read_that_understates_its_age_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalReader, "staleness_bound_us", 1)
    assert " read, shows revision " in found("pause", seeds=30)


@pytest.mark.slow
def test_a_scan_that_sees_later_writes_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BufferedTables, "view", lambda tables: tables)
    for name in ("__enter__", "__exit__", "end"):
        monkeypatch.setattr(BufferedTables, name, getattr(View, name), raising=False)
    assert found("transfer", seeds=30).startswith("views: ")


@pytest.mark.slow
def test_a_definite_failure_of_a_write_that_may_still_arrive_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    end = Write.end

    def refuse(self: Write, definite: RaftstateError) -> None:
        if isinstance(definite, DeadlineError):
            self.fail(definite)
        else:
            end(self, definite)

    monkeypatch.setattr(Write, "end", refuse)
    assert found("partition", by="exactly_once: ")  # in some seeds, a read shows the write first


@pytest.mark.slow
def test_a_watch_that_resumes_at_a_too_high_revision_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    told = groups.WatchEnd
    monkeypatch.setattr(groups, "WatchEnd", lambda id, error, at=0: told(id, error, at and at + 10))
    assert found("cut-watch").startswith("watches: ")


@pytest.mark.slow
def test_a_library_that_can_not_open_a_second_session_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    register, registered = Pipeline._register, set[Pipeline]()

    async def once(self: Pipeline, *args: Any) -> Any:
        if self in registered:
            raise NoLeaderError("no second one")
        registered.add(self)
        return await register(self, *args)

    monkeypatch.setattr(Pipeline, "_register", once)
    assert found("lost-session").startswith("convergence: the library fails after all faults have ended")


@pytest.mark.slow
def test_a_read_that_returns_a_value_deleted_by_its_client_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    get, seen = AsyncClient.get, {}

    async def stale(self: AsyncClient, key: bytes, **options: Any) -> Any:
        found = await get(self, key, **options)
        if found is None and options["consistency"] == "session":
            return seen.get((self, key))  # clients of other seeds are other objects
        seen[self, key] = found
        return found

    monkeypatch.setattr(AsyncClient, "get", stale)
    assert found("transfer", seeds=30).startswith("session_reads: ")


@pytest.mark.slow
def test_a_bounded_read_with_too_old_a_confirmation_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Freshness, "_newest_within", lambda self, _bound: self.newest())
    assert " confirms a read with an age of " in found("delay")
