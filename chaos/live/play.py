"""Runs a scenario on a cluster under load, and collects the results."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

from chaos.live.clients import KEY_PREFIX
from chaos.live.readers import END_KEY
from chaos.live.scenarios import SCENARIOS, play_rounds
from chaos.live.stage import Stage
from chaos.live.verdict import Run
from cluster.interface import Cluster
from raftstate.client import AsyncClient

STORED_TIMEOUT_S = 30.0


async def play(
    cluster: Cluster,
    scenario: str,
    *,
    seed: int,
    seconds: float,
    tell: Callable[[str], None],
    balancer: str = "",
) -> Run:
    """Run a scenario on a running cluster.

    Args:
        cluster: a new one.
        scenario: its name.
        seed: the seed for the load and the scenario's random choices.
        seconds: approximate length.
        tell: called with a text for each step.
        balancer: see `Stage`.
    """
    draw = random.Random(f"{seed}/{scenario}")
    needs = SCENARIOS[scenario].needs
    stage = Stage(
        cluster,
        seed,
        tell,
        rate=SCENARIOS[scenario].rate,
        balancer=balancer,
        etcd="etcd" in needs,
        long_keys="old" not in needs,
    )
    return await perform(stage, scenario, lambda: play_rounds(stage, SCENARIOS[scenario], seconds, draw))


async def perform(stage: Stage, name: str, act: Callable[[], Awaitable[None]]) -> Run:
    """Start a stage's load, await `act`, and return what came of it. Afterwards the stage is closed.

    Args:
        stage: a new one.
        name: what is played, for the report.
        act: causes faults, and undoes them all.
    """
    stage.start()
    try:
        # Waiting for the readers, here and below, gives a short run on a busy machine enough observations. If
        # they don't get there, the verdict says what is missing.
        await stage.settle(lambda: stage.readers.have_read(0))
        await act()
        await stage.stop()
        stopped_ns = stage.now_ns()
        await stage.caught_up()
        stored = await _stored(stage)
        await stage.settle(lambda: stage.readers.have_read(stopped_ns) and stage.readers.have_watched_all())
        if stage.etcd:
            async with stage.new_client() as client:
                await stage.etcd.read_changes(client)
            await stage.settle(stage.etcd.have_watched_all)
        agree = await stage.agree()
    finally:
        await stage.close()
    return Run(
        scenario=name,
        seed=stage.seed,
        nodes=stage.seen,
        length_ns=stage.now_ns(),
        faults_by=stage.faults_by,
        operations=stage.recorder.operations,
        counts=stage.programs.counts.operations,
        locks=stage.programs.locks.operations,
        unanswered=stage.load.unanswered,
        spells=stage.observer.spells,
        faults=stage.faults,
        fault_counts={kind: dict(counts) for kind, counts in stage.counts.items()},
        skipped=stage.skipped,
        overloads=stage.overloads,
        phases=stage.phases,
        reads=stage.readers.reads.operations,
        watches=stage.readers.watches,
        etcd_watches=stage.etcd.watches if stage.etcd else [],
        etcd_changes=stage.etcd.changes if stage.etcd else [],
        stored=stored[0],
        agree=agree and all(each == stored[0] for each in stored),
    )


async def _stored(stage: Stage) -> list[list[int]]:
    """Return for each node all values that were ever stored, in order."""
    async with stage.new_client() as client:
        last = (await client.put(END_KEY, b"0", timeout=STORED_TIMEOUT_S)).revision
    found = []
    for endpoint in stage.endpoints.values():
        async with AsyncClient((endpoint,), timeout=STORED_TIMEOUT_S) as client:
            [node] = await client.status(endpoint)
            values: list[int] = []
            async for event in client.watch(prefix=KEY_PREFIX, start_revision=node.compacted_revision + 1):
                if event.revision >= last:
                    break
                values.append(int(event.value or b"0"))
            found.append(values)
    return found
