"""How a node bounds the age of its state, and when it asks the leader for a new confirmation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from chaos.sim.world.clock import EpochClock
from chaos.sim.world.cluster import SimCluster
from raftstate.errors import DeadlineError, NoLeaderError, RaftstateError
from raftstate.server.machine.types import Code, Fault
from raftstate.server.node.consensus.freshness import BUSY_NS, CALM_NS, KEPT_NS, Confirmed, Freshness
from raftstate.server.node.consensus.read_index import ReadDone
from raftstate.server.node.peers.messages import PeerBody, Rejected
from raftstate.server.raft.types import Message, MessageType

MS = 1_000_000
REFUSED = Rejected(Fault(Code.NO_LEADER, "nobody leads"), applied_never=True)


class World:
    """Clocks that are set by hand, and a leader whose answers are given by hand."""

    def __init__(self) -> None:
        self.boot, self.wall, self.applied_index = 10**12, 10**18, 7
        self.asked: list[tuple[int, ReadDone]] = []
        self.timers: list[tuple[int, Callable[[], None]]] = []
        self.freshness = Freshness(self, self._read, lambda: self.applied_index, self._error)  # type: ignore[arg-type]

    def boot_ns(self) -> int:
        return self.boot

    def wall_ns(self) -> int:
        return self.wall

    def call_later(self, delay_s: float, callback: Callable[[], None]):
        timer = round(delay_s * 1e9), callback
        self.timers.append(timer)
        return SimpleNamespace(cancel=lambda: self.timers.remove(timer))

    def fire(self) -> int:
        """Let the only timer run out, and return its delay in ns."""
        [(delay_ns, callback)] = self.timers
        self.timers.clear()
        self.pass_ms(delay_ns / MS)
        callback()
        return delay_ns

    def _read(self, _timeout_ns: int, done: ReadDone) -> None:
        self.asked.append((self.boot, done))

    def _error(self, rejected: Rejected) -> RaftstateError:
        return NoLeaderError(rejected.fault.message)

    def pass_ms(self, milliseconds: float) -> None:
        self.boot += int(milliseconds * MS)
        self.wall += int(milliseconds * MS)

    async def answer(self, outcome: Rejected | None = None) -> None:
        """Answer all open questions, and let the tasks that wait for the answers run."""
        asked, self.asked = self.asked, []
        for asked_ns, done in asked:
            done(asked_ns if outcome is None else outcome)
        await asyncio.sleep(0)

    async def confirmed(self, after_ms: float = 10) -> Confirmed:
        """Return a confirmation whose answer comes `after_ms` after the question."""
        reading = asyncio.ensure_future(self.freshness.confirm(1))
        await asyncio.sleep(0)
        self.pass_ms(after_ms)
        await self.answer()
        return await reading

    async def within(self, staleness_ms: int, deadline_ms: int = 1_000) -> Confirmed:
        return await self.freshness.within(staleness_ms, self.boot, self.boot + deadline_ms * MS)


async def test_the_age_of_a_state_counts_from_the_question_and_allows_for_a_slow_clock() -> None:
    world = World()
    confirmed = await world.confirmed()
    world.pass_ms(30)
    assert world.freshness.bound_us(confirmed) == 44_901
    assert await world.within(45) == confirmed
    assert world.asked == []
    reading = asyncio.ensure_future(world.within(44))
    await asyncio.sleep(0)
    await world.answer()
    assert (await reading).asked_ns == confirmed.asked_ns + 40 * MS
    assert (world.freshness.young, world.freshness.waited) == (1, 1)


async def test_a_late_answer_to_an_older_question_does_not_replace_a_newer_one() -> None:
    world = World()
    old = asyncio.ensure_future(world.freshness.confirm(1))
    await asyncio.sleep(0)
    world.pass_ms(5)
    new = asyncio.ensure_future(world.freshness.confirm(1))
    await asyncio.sleep(0)
    world.asked.reverse()
    await world.answer()
    assert (await old).asked_ns < (await new).asked_ns
    assert world.freshness.newest() == await new


@pytest.mark.case(86)
async def test_a_confirmation_does_not_count_for_a_state_that_went_back() -> None:
    world = World()
    confirmed = await world.confirmed()
    world.applied_index = 6
    assert world.freshness.newest() is None
    world.applied_index = 8
    assert world.freshness.newest() == confirmed


@pytest.mark.case(86)
@pytest.mark.parametrize("step_ms", [-3_600_000, -2, 2, 3_600_000])
async def test_a_step_of_the_wall_clock_voids_all_confirmations_also_one_under_way(
    step_ms: int,
) -> None:
    world = World()
    known = await world.confirmed()
    assert world.freshness.bound_us(known) is not None
    reading = asyncio.ensure_future(world.freshness.confirm(1))
    await asyncio.sleep(0)
    world.wall += step_ms * MS
    await world.answer()
    assert [world.freshness.bound_us(each) for each in (known, await reading)] == [None, None]
    bounded = asyncio.ensure_future(world.within(60_000))
    await asyncio.sleep(0)
    await world.answer()
    assert await bounded == world.freshness.newest()
    assert world.freshness.bound_us(await bounded) == 101


async def test_a_delay_between_reading_the_two_clocks_does_not_count_as_a_step() -> None:
    world = World()
    confirmed = await world.confirmed()
    rests = [5, 5]

    def wall_ns() -> int:
        if rests:
            world.pass_ms(rests.pop())
        return world.wall

    world.wall_ns = wall_ns  # type: ignore[method-assign]
    assert world.freshness.bound_us(confirmed) == 22_501


@pytest.mark.case(35)
async def test_an_isolated_node_never_understates_the_age_of_its_state() -> None:
    cluster = SimCluster(3, 2)
    leader = cluster.elect()
    node = next(each for each in cluster.nodes.values() if each is not leader)
    freshness = Freshness(
        EpochClock(node, node.epoch), node.driver.read, lambda: node.driver.applied_index, World()._error
    )
    held: list[PeerBody] = []

    def hold(_sender: int, to: int, body: PeerBody) -> list[float]:
        if to == node.id and type(body) is Message and body.type is MessageType.READ_INDEX_RESP:
            held.append(body)
            return []
        return [0.001]

    cluster.tamper = hold
    reading = asyncio.ensure_future(freshness.confirm(1))
    await asyncio.sleep(0)
    cluster.run_until(lambda: held)
    cluster.isolate(node.id)
    outcomes = cluster.put(leader.id, "k", "not known to it")
    cluster.run_until(lambda: outcomes)
    acknowledged_ns = cluster.time.now_ns
    cluster.run_for(0.02)
    node.receive(leader.id, held.pop())
    cluster.run_for(0.001)
    confirmed = await reading
    for _ in range(50):
        bound_us = freshness.bound_us(confirmed)
        assert bound_us is not None
        assert cluster.time.now_ns - bound_us * 1_000 <= acknowledged_ns
        cluster.run_for(0.02)
    assert node.machine.revision < leader.machine.revision


async def test_a_bounded_read_without_a_leader_fails_and_says_how_old_the_state_may_be() -> None:
    world = World()

    async def refused() -> RaftstateError:
        reading = asyncio.ensure_future(world.within(50))
        await asyncio.sleep(0)
        await world.answer(REFUSED)
        with pytest.raises(NoLeaderError) as caught:
            await reading
        return caught.value

    assert (
        "this node is of unknown age, and at most 50 ms are allowed: nobody leads"
        in (await refused()).message
    )
    await world.confirmed()
    world.pass_ms(990 + KEPT_NS / MS)
    error = await refused()
    assert "this node is up to 2,241 ms old, and at most 50 ms are allowed: nobody leads" in error.message
    assert error.field == "max_staleness_ms"


@pytest.mark.parametrize("outcome", [None, REFUSED])
async def test_a_bounded_read_uses_the_answer_to_a_later_question_if_its_own_comes_too_late(
    outcome: Rejected | None,
) -> None:
    world = World()
    reading = asyncio.ensure_future(world.within(30, deadline_ms=30))
    await asyncio.sleep(0)
    [(asked_ns, done)], world.asked = world.asked, []
    world.pass_ms(40)
    younger = await world.confirmed()
    done(asked_ns if outcome is None else outcome)
    assert await reading == younger


async def test_a_bounded_read_ends_with_a_linearizable_one_however_slow_the_answer() -> None:
    world = World()
    bounded = asyncio.ensure_future(world.within(50))
    linearizable = await world.confirmed(after_ms=400)
    assert bounded.result() == linearizable
    assert world.asked == []


@pytest.mark.parametrize(("earlier_ms", "is_enough"), [(0, True), (44, True), (45, False)])
async def test_an_earlier_question_confirms_a_read_only_if_it_was_young_at_the_arrival(earlier_ms, is_enough):
    world = World()
    world.freshness.prefetch(1)
    world.pass_ms(earlier_ms)
    reading = asyncio.ensure_future(world.within(50))
    await asyncio.sleep(0)
    own = world.asked.pop()
    world.pass_ms(100)
    await world.answer()
    assert reading.done() is is_enough
    world.asked.append(own)
    await world.answer()
    assert reading.done()


async def test_a_bounded_read_fails_if_the_answer_comes_after_its_deadline() -> None:
    world = World()
    reading = asyncio.ensure_future(world.within(5, deadline_ms=5))
    await asyncio.sleep(0)
    world.pass_ms(10)
    await world.answer()
    with pytest.raises(
        DeadlineError, match=r"up to 12 ms old, and at most 5 ms are allowed: the leader answers"
    ):
        await reading


async def test_a_node_asks_regularly_while_bounded_reads_come_and_stops_afterwards() -> None:
    world = World()

    async def ask_again(after_ms: float = 1) -> int:
        """Answer the open question. Return how long (ns) after it the node asks the next one."""
        world.pass_ms(after_ms)
        await world.answer()
        return world.fire() + int(after_ms * MS)

    await world.confirmed()
    await world.within(1_000)
    assert world.asked == []  # one bounded read does not start regular questions
    world.pass_ms(500)
    await world.within(1_000)
    assert [await ask_again() for _ in range(3)] == [BUSY_NS] * 3
    world.pass_ms(20)
    assert [await ask_again() for _ in range(3)][1:] == [CALM_NS] * 2
    await world.within(1_000)
    assert await ask_again() == BUSY_NS
    assert await ask_again(after_ms=5) == CALM_NS  # the nodes are full
    await world.within(1_000)
    world.freshness._confirmation_ns = lambda: 4 * MS
    assert await ask_again(after_ms=5) == 5 * MS  # they are only far apart
    # The answer took longer than the interval, so the node asks again at once.
    assert await ask_again(after_ms=20) == 20 * MS
    world.pass_ms(KEPT_NS / MS)
    await world.answer()
    world.fire()
    assert (world.asked, world.timers) == ([], [])


async def test_a_slow_renewal_does_not_hold_up_the_next_ones() -> None:
    world = World()
    await world.confirmed()
    await world.within(1_000)
    await world.within(1_000)
    assert [world.fire(), world.fire()] == [CALM_NS] * 2
    assert len(world.asked) == 3
    await world.answer()
    assert len(world.timers) == 1
    world.fire()
    await world.answer(REFUSED)
    assert (world.timers, world.freshness.is_renewing) == ([], False)
