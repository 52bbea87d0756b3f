"""A fresh cluster with processes for its programs, and the figures that all rows have."""

from __future__ import annotations

import asyncio
import json
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

from bench.fleet.clusters import Cluster, Leader, connect
from bench.fleet.program import Program, Target
from bench.fleet.tasks import T, Tasks
from bench.output import progress
from bench.processes import cpu_seconds
from chaos.errors import UnavailableError

PROCESSES = 2
"""So many processes share the programs."""
Row = dict[str, float]


class Plan(NamedTuple):
    """The number of a part's programs or leases, how long they idle, and the limit of each wait."""

    size: int
    idle_s: float
    wait_s: float


class Trial:
    """One run of a part on one system. `own` is the measuring process's client."""

    def __init__(self, cluster: Cluster, target: Target, plan: Plan) -> None:
        self.cluster, self.target, self.plan = cluster, target, plan
        self.rows: dict[str, Row] = {}
        self.tasks = Tasks()
        self._closing = AsyncExitStack()
        self._crowds: list[asyncio.subprocess.Process] = []
        self._missing = 0
        self.own = self.connect()

    def connect(self, node: int | None = None) -> Program:
        """Return a client in this process, of all nodes or of one."""
        addresses = self.target.addresses if node is None else [self.target.addresses[node]]
        program = connect(self.target._replace(addresses=addresses), self.tasks)
        self._closing.push_async_callback(program.close)
        return program

    async def start_crowds(self) -> None:
        """Start the processes for the programs."""
        pipe, command = asyncio.subprocess.PIPE, (sys.executable, "-m", "bench.fleet.crowd")
        for number in range(PROCESSES):
            # Each gets a session, like each node, so that the scheduler treats them alike.
            crowd = await asyncio.create_subprocess_exec(
                *command, stdin=pipe, stdout=pipe, limit=1 << 24, start_new_session=True
            )
            self._crowds.append(crowd)
            _send(crowd, self.target, number, PROCESSES)
        await self.ask("health")

    async def aclose(self) -> None:
        """End the programs, and close this process's clients."""
        self.tasks.cancel()
        for crowd in self._crowds:
            with suppress(ProcessLookupError):  # `ask` has reported its end
                crowd.kill()
        for crowd in self._crowds:
            await crowd.wait()
        await self._closing.aclose()

    async def ask(self, method: str, *arguments: object) -> list[Any]:
        """Call a method of `Crowd` in each process, and return the results."""
        for crowd in self._crowds:
            _send(crowd, method, *arguments)
        lines = [await crowd.stdout.readline() for crowd in self._crowds if crowd.stdout]
        if not all(lines):
            raise UnavailableError("a process with programs has ended; its error is above")
        return [json.loads(line) for line in lines]

    async def insist(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call of this process until it succeeds. Raises `TimeoutError`."""
        async with asyncio.timeout(self.plan.wait_s):
            return await Tasks().retry(call, 0.05)  # its errors are not the fleet's

    async def leader(self) -> Leader:
        """Wait for a leader. Raises `TimeoutError`."""
        async with asyncio.timeout(self.plan.wait_s):
            while True:
                leaders = await self.insist(lambda: self.cluster.leaders(self.own))
                if leaders:
                    return max(leaders)
                await asyncio.sleep(0.05)

    async def start(self, role: str, ramp_s: float, *options: int) -> int:
        """Start the programs over `ramp_s`, or with 0 at once. Return how many run."""
        size, _, wait_s = self.plan
        limit_s = wait_s * max(1, size / 1_000)
        started: int = sum(await self.ask("start", role, size, ramp_s, limit_s, *options))
        self._missing = size - started
        return started

    async def events_s(self) -> list[float]:
        """Return `Crowd.events_s` of all processes, in order."""
        return sorted(time_s for times_s in await self.ask("events_s") for time_s in times_s)

    @asynccontextmanager
    async def row(self, name: str, *, base_pct: float = 0, without: int | None = None) -> AsyncIterator[Row]:
        """Measure a block, which may add figures to the row.

        If it sets `units`, the row gets the nodes' CPU time for each of them. Otherwise it gets their share
        of a core, less `base_pct`. `without`: a node that the block stops.
        """
        term = (await self.leader()).term
        nodes = [pid for node, pid in self.cluster.pids().items() if node != without]
        crowds = [crowd.pid for crowd in self._crowds]
        _, earlier_errors = await self._health()

        def clocks() -> list[float]:
            used = (cpu_seconds([pid]) for pid in nodes)
            return [monotonic(), cpu_seconds(crowds), _starved_s(crowds[0]), *used]

        row: Row = {}
        before = clocks()
        yield row
        seconds, clients_s, starved_s, *nodes_s = (b - a for a, b in zip(before, clocks(), strict=True))
        if "units" in row:
            row["cpu_ms"] = sum(nodes_s) * 1e3 / max(1, row["units"])
        else:
            row["cpu_pct"] = sum(nodes_s) / seconds * 100 - base_pct
        late_s, errors = await self._health()
        errors += earlier_errors
        row.update(
            s=seconds,
            missing=self._missing,
            errors=errors.total(),
            elections=(await self.leader()).term - term,
            busiest_pct=max(nodes_s) / seconds * 100,
            clients_pct=clients_s / seconds * 100,
            starved_pct=starved_s / seconds * 100,
            late_ms=late_s * 1e3,
        )
        self.rows[name] = row
        progress(f"  {name}: " + ", ".join(f"{key} {value:.4g}" for key, value in row.items() if value))
        for text, times in errors.most_common(3):
            progress(f"    {times} times: {text}")

    async def _health(self) -> tuple[float, Counter[str]]:
        answers = await self.ask("health")
        errors = sum((Counter(errors) for _, errors in answers), self.tasks.take_errors())
        return max(late_s for late_s, _ in answers), errors


def _send(crowd: asyncio.subprocess.Process, *words: object) -> None:
    assert crowd.stdin is not None
    crowd.stdin.write(json.dumps(words).encode() + b"\n")


def _starved_s(pid: int) -> float:
    """Return how long a process's main thread has waited for a core."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
