"""The parts of the benchmark. Each runs on a fresh cluster, and adds rows to its `Trial`."""

from __future__ import annotations

import asyncio
import inspect
import os
import random
import signal
import statistics
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import NamedTuple

from bench.fleet.clusters import NODES
from bench.fleet.names import (
    EXPIRING,
    LOCK,
    QUEUE,
    RARE_CHECK_MS,
    SERVICES,
    SETTING,
    WATCHES_EACH,
    watched_keys,
)
from bench.fleet.probe import probe
from bench.fleet.program import TTL_S, RaftstateProgram
from bench.fleet.trial import PROCESSES, Row, Trial
from bench.processes import anonymous_bytes, disk_bytes_written
from bench.systems import OURS
from raftstate import AsyncClient
from raftstate.protocol.clocks import boot_s

ROUND_S = TTL_S / 3
"""Every service renews once in this time."""
HOLD_TTL_S = 60
STOP_S_MAX = 30
"""The time that the manual gives a node to stop."""


async def _idle(trial: Trial, name: str, seconds: float, base_pct: float = 0) -> Row:
    async with trial.row(name, base_pct=base_pct) as row:
        await asyncio.sleep(seconds)
    return row


async def _registry(trial: Trial) -> set[tuple[bytes, int]]:
    return await trial.insist(partial(trial.own.created, SERVICES))


async def _change(trial: Trial, row: Row, key: bytes = SETTING) -> float:
    """Put a key, and return the seconds until all programs have seen that."""
    began_s = monotonic()
    revision = await trial.insist(partial(trial.own.put_through_failover, key))
    answers: list[tuple[float, int]] = await trial.ask("wait_seen", revision, trial.plan.wait_s)
    row["unseen"] = row.get("unseen", 0) + sum(unseen for _, unseen in answers)
    return max(began_s, *(seen_s for seen_s, _ in answers)) - began_s


async def _unit(trial: Trial) -> None:
    async def write() -> None:
        while True:
            await trial.tasks.retry(partial(trial.own.put, b"other"))
            await asyncio.sleep(0.2)

    trial.tasks.spawn(write())
    base_pct = (await _idle(trial, "no_clients", 1.5))["cpu_pct"]
    await trial.start("watcher", 1)
    await asyncio.sleep(1)
    base_pct += (await _idle(trial, "watches", 3, base_pct))["cpu_pct"]
    # The commit of `--against` may lack the option.
    if trial.target.system == OURS and "check_ms" in inspect.signature(AsyncClient.mirror).parameters:
        await trial.ask("add", "rare_mirror")
        await _idle(trial, "rare_mirrors", RARE_CHECK_MS / 1e3, base_pct)
        await trial.ask("close_opened")
    await trial.ask("add", "mirror")
    await _idle(trial, "mirrors", 2, base_pct)


async def _silent_fleet(trial: Trial) -> None:
    # Checkpoints are ten seconds apart here, so a shorter time might miss them.
    await _start_and_idle(trial, "silent_service", 3 * trial.plan.idle_s)


async def _small_fleet(trial: Trial) -> None:
    await _start_and_idle(trial, "service", trial.plan.idle_s)
    await _changes(trial)


async def _fleet(trial: Trial) -> None:
    await _start_and_idle(trial, "service", trial.plan.idle_s)
    async with trial.row("lag") as row:
        row |= await probe(trial, partial(asyncio.sleep, trial.plan.idle_s))
    await _changes(trial)
    for name, how in (("kill", signal.SIGKILL), ("stop", signal.SIGTERM)):
        await _restart_leader(trial, name, how)


async def _start_and_idle(trial: Trial, role: str, idle_s: float) -> None:
    pids = trial.cluster.pids()
    memory = sum(map(anonymous_bytes, pids.values()))
    async with trial.row("start") as row:
        row["units"] = await trial.start(role, ROUND_S)
    await asyncio.sleep(1)
    await asyncio.to_thread(os.sync)
    leader, written, began_s = await trial.leader(), disk_bytes_written(), monotonic()
    row = await _idle(trial, "idle", idle_s)
    seconds = monotonic() - began_s
    await asyncio.to_thread(os.sync)
    files = {node: len(os.listdir(f"/proc/{pid}/fd")) for node, pid in pids.items()}
    row.update(
        disk_kb_s=(disk_bytes_written() - written) / 1e3 / NODES / seconds,
        entries_s=((await trial.leader()).log_index - leader.log_index) / seconds,
        kb_each=(sum(map(anonymous_bytes, pids.values())) - memory) / 1024 / trial.plan.size,
        leader_files=files.pop(leader.node),
        follower_files=statistics.mean(files.values()),
    )


async def _changes(trial: Trial) -> None:
    async with trial.row("change") as row:
        times_s = [await _change(trial, row) for _ in range(5)]
        row.update(units=len(times_s), ms=statistics.median(times_s) * 1e3)
    await trial.ask("add", "registry_watcher")
    register = partial(trial.own.register, SERVICES + b"new")
    await trial.insist(register)
    async with trial.row("rolling") as row:
        began_s, restarts = monotonic(), 10
        for number in range(1, restarts + 1):
            await trial.own.unregister()
            await trial.insist(register)
            await asyncio.sleep(began_s + number / restarts - monotonic())
        await _change(trial, row, SERVICES + b"last")
        row["units"] = restarts


async def _restart_leader(trial: Trial, name: str, how: signal.Signals) -> None:
    keys, lost_locks, leader = (
        await _registry(trial),
        sum(await trial.ask("lost_locks")),
        await trial.leader(),
    )
    async with trial.row(name, without=leader.node) as row:
        began_s = boot_s()
        stopping = trial.tasks.spawn(asyncio.to_thread(trial.cluster.stop, leader.node, how))
        await asyncio.wait([stopping], timeout=STOP_S_MAX)
        gone_s = boot_s()
        row.update(units=1, exit_s=gone_s - began_s, seen_s=await _change(trial, row))
        row["unrenewed"] = sum(await trial.ask("wait_renewed", gone_s, trial.plan.wait_s))
        row["renewed_s"] = boot_s() - gone_s
    # The node's return must not cost an election or a lease, either.
    await stopping
    await asyncio.to_thread(trial.cluster.restart, leader.node)
    await asyncio.sleep(1)
    row.update(
        leases_lost=len(keys - await _registry(trial)),
        locks_lost=sum(await trial.ask("lost_locks")) - lost_locks,
        elections=(await trial.leader()).term - leader.term,
    )


async def _burst(trial: Trial) -> None:
    await trial.ask("prepare", trial.plan.size)
    async with trial.row("start") as row:
        row["units"] = await trial.start("service", 0)


async def _files(trial: Trial) -> None:
    async with trial.row("start") as row:
        row["units"] = await trial.start("service", 1)


async def _wait_for_events(trial: Trial, count: int) -> list[float]:
    """Return the times of the programs' events when there are so many, or the wait is over."""
    end_s = monotonic() + trial.plan.wait_s
    while True:
        events_s = await trial.events_s()
        if len(events_s) >= count or monotonic() > end_s:
            return events_s
        await asyncio.sleep(0.02)


async def _workers(trial: Trial) -> None:
    assert isinstance(trial.own, RaftstateProgram)
    async with trial.row("start") as row:
        row["units"] = await trial.start("worker", 3)
        await asyncio.sleep(1.5)
    await _idle(trial, "idle", trial.plan.idle_s)
    async with trial.row("job") as row:
        waits_s, row["unseen"] = [], 0
        for number in range(4):
            began_s = monotonic()
            await trial.own.store.queue(QUEUE).add(number)
            await asyncio.sleep(0.8)
            starts_s = (await _wait_for_events(trial, number + 1))[number:]
            waits_s.append(min(starts_s, default=monotonic()) - began_s)
            row["unseen"] += not starts_s
        row["ms"] = statistics.median(waits_s) * 1e3


async def _lock(trial: Trial) -> None:
    await trial.own.lock(LOCK)
    async with trial.row("join") as row:
        row["units"] = await trial.start("waiter", 1)
        await asyncio.sleep(0.5)
    async with trial.row("turn") as row:
        began_s, wanted = monotonic(), trial.plan.size // 5 or 1
        await trial.own.unlock()
        turns = len(await _wait_for_events(trial, wanted))
        row.update(
            units=turns, unseen=max(0, wanted - turns), ms=(monotonic() - began_s) / (turns or 1) * 1e3
        )


async def _watches(trial: Trial) -> None:
    keys = [key for program in range(trial.plan.size) for key in watched_keys(program)]
    puts, at_once = 1_000, 20

    async def write(name: str, events: int) -> None:
        async with trial.row(name) as row:
            for _ in range(puts // at_once):
                await asyncio.gather(*map(trial.own.put, random.sample(keys, at_once)))
            await asyncio.sleep(0.2)
            row.update(units=puts, unseen=events - len(await _wait_for_events(trial, events)))

    await write("unwatched_put", 0)
    async with trial.row("create") as row:
        row["units"] = WATCHES_EACH * await trial.start("many_watches", 0.1)
    await write("put", puts)


async def _expiry(trial: Trial) -> None:
    async def wait_until_gone() -> None:
        await asyncio.sleep(1)
        while await trial.tasks.retry(partial(trial.own.has_keys, EXPIRING)):  # noqa: ASYNC110 - a watch would add load
            await asyncio.sleep(0.5)
        await asyncio.sleep(0.3)

    end_s = monotonic() + 2 + trial.plan.size * 0.0007  # enough to grant them all
    await trial.ask("grant_leases", trial.plan.size, end_s)
    await asyncio.sleep(end_s - monotonic() - 0.3)
    async with trial.row("probe") as row:
        row |= await probe(trial, wait_until_gone)


async def _hold(trial: Trial) -> None:
    async with trial.row("start") as row:
        started = row["units"] = await trial.start("registration", HOLD_TTL_S / 3, HOLD_TTL_S)
    keys = await _registry(trial)
    row = await _idle(trial, "idle", HOLD_TTL_S + 5)
    # A key that was lost and put back has another create revision.
    row["leases_lost"] = max(0, started - len(keys & await _registry(trial)))


class Part(NamedTuple):
    """`share`: its size over `--programs`. `about`: what it runs, with a place for that size."""

    run: Callable[[Trial], Awaitable[None]]
    share: float
    about: str

    def size(self, programs: int) -> int:
        """Return the number of its programs or leases."""
        return max(PROCESSES, round(programs * self.share))

    def describe(self, programs: int) -> str:
        """Return what it runs."""
        return self.about.format(f"{self.size(programs):,}")


PARTS = {
    "unit": Part(_unit, 0.1, "{} programs that only follow the settings"),
    "small": Part(_small_fleet, 0.1, "{} services"),
    "fleet": Part(_fleet, 1, "{} services, with failovers"),
    "silent": Part(_silent_fleet, 1, "{} services that make no puts or gets"),
    "burst": Part(_burst, 0.3, "{} services start at once"),
    "tls": Part(_burst, 0.3, "{} start at once, with TLS and a user"),
    "workers": Part(_workers, 0.3, "{} job workers"),
    "lock": Part(_lock, 0.5, "{} programs wait for one lock"),
    "watches": Part(_watches, 0.1, f"{{}} programs with {WATCHES_EACH} watches each"),
    "files": Part(_files, 0.4, "{} services, soft limit of 1,024 files"),
    "expiry": Part(_expiry, 10, "{} leases expire within a second"),
    "hold": Part(_hold, 3, f"{{}} registrations with a TTL of {HOLD_TTL_S} s"),
}
