"""The phases of the scenario `disks`. In each, a majority can reach its disks, so the cluster must serve."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial

from chaos.live.phases import TIMEOUT_S, Limits, Phase, Probe
from chaos.live.stage import LOOK_S, SPARE, Stage
from cluster.interface import DiskReads

HUNG = Limits(pause_s=10, named=True)
STEADY = Limits(pause_s=30, elections=1)
"""No node would lead better. One election is allowed, because a busy machine can cause it."""
SERVING = Limits(pause_s=30)
"""A turn at the lock takes several writes, and each may wait for two slow syncs."""
HUNG_PHASE_S, SLOW_PHASE_S = 11.0, 6.0
SLOW_SYNC_S = 0.7
"""Longer than a leader waits for its log, if the others are faster."""
SLOW_VOTE_S = 1.0
"""Longer than the longest election timeout."""
COLD_VALUES, COLD_VALUE_BYTES, COLD_READERS = 16, 2_000_000, 8
COLD_READS_PER_S = 3_000
"""The limit of a common cloud volume."""


async def ill_disks(stage: Stage, rng: random.Random) -> None:
    """Play each phase once."""

    async def follower() -> list[str]:
        leader = await stage.leader()
        return [rng.choice([name for name in stage.names if name not in (leader, SPARE)])]

    play = partial(_play_phase, stage)
    hang, slow = stage.hang_disk, partial(stage.slow_disk, sync_s=SLOW_SYNC_S)
    long, short = partial(asyncio.sleep, HUNG_PHASE_S), partial(asyncio.sleep, SLOW_PHASE_S)
    await play("hung follower", await follower(), hang, long, HUNG)
    await play("hung leader", [await stage.leader()], hang, long, HUNG)
    await play("slow leader", [await stage.leader()], slow, short, SERVING)
    await play("all slow", stage.names, slow, short, STEADY)
    slower = partial(stage.slow_disk, sync_s=SLOW_VOTE_S)
    await play("slow follower, leader dies", await follower(), slower, partial(_kill_leader, stage), SERVING)
    await play(
        "hung follower, a node joins", await follower(), hang, partial(_join, stage), Limits(HUNG.pause_s)
    )
    if SPARE in stage.names:
        ill = await follower()
        await play(
            "hung follower, removal and crash", ill, hang, partial(_remove_and_crash, stage, ill), SERVING
        )
    keys = [f"cold/{number}" for number in range(COLD_VALUES)]
    for key in keys:
        await stage.load.client.put(key, rng.randbytes(COLD_VALUE_BYTES), timeout=TIMEOUT_S)
    await stage.caught_up()
    chill = partial(stage.chill_disk, reads_per_s=COLD_READS_PER_S)
    leader = await stage.leader()
    await play("cold leader", [leader], chill, partial(_read_all, stage, leader, keys), STEADY)


async def _play_phase(
    stage: Stage,
    name: str,
    ill: list[str],
    harm: Callable[[str], Awaitable[bool]],
    act: Callable[[], Awaitable[DiskReads | None]],
    limits: Limits,
) -> None:
    """Harm the disks of the `ill` nodes, await `act`, record the phase, and undo all faults."""
    stage.tell(f"-- {name}")
    probe = Probe(stage.now_ns, stage.tell)
    # The probe begins at an ill node, which is the worst case.
    endpoints = [stage.endpoints[node] for node in dict.fromkeys([*ill, *stage.names])]
    async with probe.running([stage.balancer] if stage.balancer else endpoints):
        await stage.settle(lambda: probe.has_succeeded(0))
        from_ns, term = stage.now_ns(), stage.observer.term
        if all([await harm(node) for node in ill]):
            cold = await act()
            acted_ns = stage.now_ns()
            # Healing the disks would cut short a pause that is under way.
            while not probe.has_succeeded(acted_ns):
                if max(probe.pauses_ms(from_ns).values()) > limits.pause_s * 1e3:
                    break
                await asyncio.sleep(LOOK_S)
            phase = Phase(
                name=name,
                ill=ill,
                from_ms=from_ns / 1e6,
                to_ms=stage.now_ns() / 1e6,
                limits=limits,
                pauses_ms=probe.pauses_ms(from_ns),
                elections=stage.observer.term - term,
                named_ms=stage.observer.disk_alarms_ms(from_ns),
                slow=stage.observer.slow_disks(),
                cold=cold,
            )
            stage.phases.append(phase)
        await stage.heal_disks()
    for node in [fault.node for fault in stage.faults if fault.kind == "kill" and fault.to_ns is None]:
        await stage.restart(node)
    await stage.caught_up()


async def _kill_leader(stage: Stage) -> None:
    await stage.kill(await stage.leader())
    await asyncio.sleep(SLOW_PHASE_S)


async def _join(stage: Stage) -> None:
    await stage.add(SPARE)
    if SPARE in stage.names:
        await stage.promoted(SPARE)


async def _remove_and_crash(stage: Stage, ill: list[str]) -> None:
    """The healthy nodes are a majority only if they remember the removal."""
    await stage.remove(SPARE)
    healthy = [name for name in stage.names if name not in ill]
    await asyncio.gather(*map(stage.kill, healthy))
    await asyncio.gather(*map(stage.restart, healthy))


async def _read_all(stage: Stage, leader: str, keys: list[str]) -> DiskReads:
    before = stage.disk_reads(leader)
    async with stage.new_client() as client:
        await client.members(timeout=TIMEOUT_S)  # this moves the client to the leader
        for first in range(0, len(keys), COLD_READERS):
            await asyncio.gather(*(client.get(key, timeout=TIMEOUT_S) for key in keys[first:][:COLD_READERS]))
    after = stage.disk_reads(leader)
    return DiskReads(after.size_bytes - before.size_bytes, after.loop_waits - before.loop_waits)
