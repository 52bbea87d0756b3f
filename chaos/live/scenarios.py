"""The scenarios: which faults happen when. Each ends with all faults undone."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import combinations
from typing import NamedTuple

from chaos.live.disks import ill_disks
from chaos.live.progress import check_progress
from chaos.live.readers import DISTANT_LAG_MS
from chaos.live.stage import SPARE, Stage
from cluster.interface import around, between

STEADY_S = 2.0
"""Time before the first fault and after each, in which the cluster works and its clients reach the leader."""
FAULT_S = 6.0
"""Length of a fault, so that clients on both sides of a cut get answers."""
SHORT_OVERLOAD_S = 3.0
"""Length of an overload among other faults. The nodes keep all its writes, on a small disk."""

TO_MIDDLE_MS = (0, 10, 25, 40, 40)
"""The delay between two distant nodes is the sum of their times, so up to 80 ms each way."""
TIMINGS_MS = ((80, 400), (80, 1_000), (600, 3_000))
"""Choices for `heartbeat_ms` and `election_timeout_ms`."""

LOOK_S = 0.1
MINORITY_MIN, EARLY_MIN = 200, 20
"""A cut-off leader only counts as tested if its clients begin at least this many writes in total, and this
many right after the cut.
"""

Round = Callable[[Stage, random.Random], Awaitable[None]]


class Scenario(NamedTuple):
    """`round` is repeated until time is up, with a few steady seconds in between.

    `needs`: what the cluster must support: "power", "clocks", "old" (its nodes begin with released code),
    "timing" (its settings are drawn from `TIMINGS_MS`), "etcd" (it serves etcd's API).
    """

    help: str
    round: Round
    needs: frozenset[str] = frozenset()
    rate: float = 1.0
    """Share of the usual load. If pauses are judged, they must not come from a lack of processor time."""


async def play_rounds(stage: Stage, scenario: Scenario, seconds: float, rng: random.Random) -> None:
    """Run a scenario for about this many seconds."""
    end_ns = stage.now_ns() + int(seconds * 1e9)
    while True:
        await asyncio.sleep(STEADY_S)
        await scenario.round(stage, rng)
        if stage.now_ns() >= end_ns:
            return


async def _cut_off_leader(stage: Stage, _rng: random.Random) -> None:
    leader = await stage.leader()
    await stage.isolate(leader)
    cut_ns = stage.now_ns()
    begun = stage.load.writes_begun[leader]
    stage.load.burst(leader, 2 * EARLY_MIN)
    await asyncio.sleep(FAULT_S)
    # Rounds take longer on a busy machine.
    while stage.load.writes_begun[leader] < begun + MINORITY_MIN:  # noqa: ASYNC110
        await asyncio.sleep(LOOK_S)
    await stage.settle(lambda: stage.readers.have_tried(cut_ns))
    await stage.heal()


async def _halves(stage: Stage, rng: random.Random) -> None:
    names = rng.sample(stage.names, len(stage.names))
    middle = (len(names) - 1) // 2
    await stage.cut("partition", between(names[:middle], names[middle:]))
    await asyncio.sleep(FAULT_S)
    await stage.heal()


async def _bridge(stage: Stage, rng: random.Random) -> None:
    left, _, right = rng.sample(stage.names, 3)
    await stage.cut("bridge", between([left], [right]))
    await asyncio.sleep(FAULT_S)
    await stage.heal()


async def _one_way(stage: Stage, rng: random.Random) -> None:
    leader = await stage.leader()
    others = [name for name in stage.names if name != leader]
    deaf = [(other, leader) for other in others]
    mute = [(leader, other) for other in others]
    await stage.cut("one-way cut", rng.choice([deaf, mute]), leader)
    await asyncio.sleep(FAULT_S)
    await stage.heal()


async def _slow_links(stage: Stage, rng: random.Random) -> None:
    await stage.slow(between([rng.choice(stage.names)], stage.names), rng.choice([20, 100, 400]), 20)
    await asyncio.sleep(FAULT_S)
    await stage.heal()


async def _distance(stage: Stage, rng: random.Random) -> None:
    """Spread the nodes, and kill the leader. They must work at that distance, before and after."""
    to_middle_ms = {name: rng.choice(TO_MIDDLE_MS) for name in stage.names}
    for one, other in combinations(stage.names, 2):
        await stage.slow(between([one], [other]), to_middle_ms[one] + to_middle_ms[other], 0)
    await check_progress(stage.endpoints.values(), DISTANT_LAG_MS)
    leader = await stage.leader()
    await stage.kill(leader)
    await stage.restart(leader)
    await stage.caught_up()
    await check_progress(stage.endpoints.values(), DISTANT_LAG_MS)
    await stage.heal()


async def _pause_leader(stage: Stage, rng: random.Random) -> None:
    leader = await stage.leader()
    await stage.pause(leader)
    await asyncio.sleep(rng.uniform(0.5, FAULT_S))
    await stage.resume(leader)


async def _rolling_kill(stage: Stage, _rng: random.Random) -> None:
    for name in stage.names:
        await stage.kill(name)
        await asyncio.sleep(STEADY_S)
        await stage.restart(name)


async def _kill_all(stage: Stage, _rng: random.Random) -> None:
    await asyncio.gather(*map(stage.kill, stage.names))
    await asyncio.gather(*map(stage.restart, stage.names))


async def _cut_power(stage: Stage, _rng: random.Random) -> None:
    await stage.cut_power()


async def _lose_disk(stage: Stage, rng: random.Random) -> None:
    name = rng.choice(stage.names)
    await stage.lose_disk(name)
    await asyncio.sleep(STEADY_S)
    await stage.restart(name)
    await stage.caught_up()  # before another node may lose its disk


async def _jump_clocks(stage: Stage, rng: random.Random) -> None:
    name = await stage.leader() if rng.random() < 0.5 else rng.choice(stage.names)
    await stage.shift_clock(name, rng.choice([-86_400, -30, 30, 86_400]))
    await asyncio.sleep(FAULT_S)
    await stage.shift_clock(name, 0)


async def _upgrade(stage: Stage, _rng: random.Random) -> None:
    """Upgrade node by node. Halfway, an old leader and then an upgraded one add and remove a node."""
    names = stage.names
    for number, name in enumerate(names):
        if number == len(names) // 2:
            for leader in (names[-1], names[0]):
                for change in (stage.add, stage.remove):
                    await stage.make_leader(leader)
                    await change(SPARE)
                    await stage.caught_up()
        await stage.upgrade(name)
        await stage.caught_up()


async def _change_members(stage: Stage, rng: random.Random) -> None:
    """Add a node, and later remove it. Each time, one node is cut off: the leader or a random one."""
    for change in (stage.add, stage.remove):
        name = await stage.leader() if rng.random() < 0.5 else rng.choice(stage.names)
        await stage.cut("partition", around(name, {*stage.names, SPARE}), name)
        while await stage.leader() == name:  # noqa: ASYNC110 - it would accept the change, but never commit it
            await asyncio.sleep(LOOK_S)
        await change(SPARE)
        await asyncio.sleep(FAULT_S)
        await stage.heal()
        await stage.caught_up()


async def _overload(stage: Stage, _rng: random.Random, seconds: float = FAULT_S) -> None:
    await stage.overload(seconds)
    await stage.caught_up()


async def _kill_leader(stage: Stage, _rng: random.Random) -> None:
    leader = await stage.leader()
    await stage.kill(leader)
    await asyncio.sleep(STEADY_S)
    await stage.restart(leader)


async def _cut_and_kill(stage: Stage, rng: random.Random) -> None:
    others: list[Round] = [_halves, _one_way, _pause_leader, _kill_all]
    for fault in (_cut_off_leader, _kill_leader, *rng.sample(others, 2)):
        await fault(stage, rng)
        await stage.caught_up()
        await asyncio.sleep(STEADY_S)


async def _mixed_releases(stage: Stage, rng: random.Random) -> None:
    """Upgrade the first node only. Then an old leader and the new one each meet the same faults."""
    await stage.upgrade(stage.names[0])
    for leader in (stage.names[-1], stage.names[0]):
        for fault in (_cut_off_leader, _kill_leader, _pause_leader, _one_way):
            await stage.caught_up()
            await stage.make_leader(leader)
            await asyncio.sleep(STEADY_S)
            await fault(stage, rng)
    await stage.caught_up()


async def _everything(stage: Stage, rng: random.Random) -> None:
    """Begin and end faults at random moments, so that they overlap. There may be no majority for a while."""
    dead: set[str] = set()
    paused: set[str] = set()
    for _ in range(rng.randrange(4, 12)):
        name = rng.choice(stage.names)
        others = [other for other in stage.names if other != name]
        drawn = rng.randrange(7)
        if drawn == 0:
            await stage.isolate(name)
        elif drawn == 1:
            await stage.cut("one-way cut", [(name, rng.choice(others))])
        elif drawn == 2:
            await stage.heal()
        elif drawn == 3 and name not in dead | paused:
            dead.add(name)
            await stage.kill(name)
        elif drawn == 4 and name not in dead | paused:
            paused.add(name)
            await stage.pause(name)
        elif drawn == 5 and name not in dead:
            await stage.shift_clock(name, rng.uniform(-100, 100))
        elif name in dead:
            dead.remove(name)
            await stage.restart(name)
        elif name in paused:
            paused.remove(name)
            await stage.resume(name)
        await asyncio.sleep(rng.expovariate(1.0))
    await stage.heal()
    for name in paused:
        await stage.resume(name)
    for name in dead:
        await stage.restart(name)
    await stage.caught_up()
    overload = partial(_overload, seconds=SHORT_OVERLOAD_S)
    last: list[Round] = [_lose_disk, _cut_power, _kill_all, _slow_links, _bridge, _change_members, overload]
    await rng.choice(last)(stage, rng)


SCENARIOS = {
    "split-brain": Scenario("cut the leader off, with clients that write on both sides", _cut_off_leader),
    "halves": Scenario("cut the cluster into a majority and a minority", _halves),
    "bridge": Scenario("cut two nodes off from each other, while both reach the third", _bridge),
    "one-way": Scenario("let the leader only send, or only receive", _one_way),
    "slow-links": Scenario("delay all messages to and from a node", _slow_links),
    "distance": Scenario("put the nodes far apart, with other settings", _distance, frozenset({"timing"})),
    "leader-pause": Scenario("pause the leader's process, and resume it", _pause_leader),
    "rolling-kill": Scenario("kill one node after the other", _rolling_kill),
    "all-kill": Scenario("kill all nodes at once", _kill_all),
    "power-cut": Scenario("cut the power of all nodes and disks", _cut_power, frozenset({"power"})),
    "lost-disk": Scenario("delete all data of a node", _lose_disk),
    "clock-jump": Scenario("let clocks jump by seconds and days", _jump_clocks, frozenset({"clocks"})),
    "rolling-upgrade": Scenario(
        "upgrade from released code, and change members halfway", _upgrade, frozenset({"old"})
    ),
    "mixed-releases": Scenario(
        "cut off, kill and pause old and new leaders of a half-upgraded cluster",
        _mixed_releases,
        frozenset({"old"}),
    ),
    "new-members": Scenario("add and remove a node while another one is cut off", _change_members),
    "overload": Scenario("write in bulk beside plain gRPC calls, a lock and status calls", _overload),
    "everything": Scenario(
        "all of these at random, several at once", _everything, frozenset({"power", "clocks"})
    ),
    "etcd-api": Scenario(
        "cut off and kill nodes under clients of etcd's API", _cut_and_kill, frozenset({"etcd"}), rate=0.5
    ),
    "disks": Scenario(
        "make disks slow, hung and cold, and change members", ill_disks, frozenset({"power"}), rate=0.2
    ),
}
