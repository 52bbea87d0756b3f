"""A program that must be served during a lasting fault. It writes, reads and watches through the library."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, cast

from chaos.invariants.progress import Progress
from chaos.sim.run.events import KEYS, Event
from chaos.sim.run.wire import SimWire
from raftstate.client import AsyncClient
from raftstate.errors import IndefiniteError, InvariantError, OutOfRangeError, RaftstateError

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.simulation import Simulation

FIRST_PROCESS = 500
ROUNDS_PER_S = 1.5
"""Of all probes together. Few calls keep minutes of simulated time cheap."""
RETRY_S = 0.1
ACCESSES_PER_CALL = 6
"""A write may wait for the log and the state, each of them busy with earlier work. The manual tells users of
slow disks to give it that time.
"""


class Probe:
    """A client that knows all `nodes`. Its reads and its watch begin at `home`."""

    def __init__(self, sim: Simulation, home: ObservedNode, nodes: Sequence[ObservedNode]) -> None:
        self._sim, self._home = sim, home
        self._process = FIRST_PROCESS + home.id
        self._random = random.Random(f"{sim.seed}/probe/{home.id}")
        self._think_s = len(nodes) / ROUNDS_PER_S
        self._key = KEYS[home.id % len(KEYS)]
        wire = SimWire(sim, self._random)
        self._client = AsyncClient(tuple(node.addresses[1] for node in nodes), transport=lambda: wire)
        self._written = self._watched = sim.revision
        self._delivered = asyncio.Event()

    async def connect(self) -> None:
        """Find the cluster, and begin to watch."""
        await self._client.get(self._key)
        self._client._connected().tracker.set_home(self._home.addresses[1])
        self._watching = self._sim.programs.spawn(self._watch())

    async def work(self, progress: Progress, until_ns: int) -> None:
        """Make calls until the given time, and report how long each one waits."""
        self._client.timeout_s = max(self._client.timeout_s, ACCESSES_PER_CALL * progress.write_s)
        while self._sim.now_ns < until_ns:
            await self._demand(progress, "write", self._write)
            await asyncio.gather(
                self._demand(progress, "read", self._read),
                self._demand(progress, "watch", self._wait_for_event),
            )
            await asyncio.sleep(self._random.uniform(0, 2 * self._think_s))
        self._watching.cancel()

    async def _demand(self, progress: Progress, kind: str, attempt: Callable[[], Awaitable[None]]) -> None:
        call = f"a {kind} of the client that began at node {self._home.id}"
        while True:
            progress.asked(call, self._sim.now_ns)
            try:
                await attempt()
            except InvariantError:
                raise
            except RaftstateError as error:
                self._sim.tell(f"p{self._process} {kind} fails: {error!r}")
                await asyncio.sleep(RETRY_S)
            else:
                progress.served(call)
                return

    async def _write(self) -> None:
        sim = self._sim
        event = Event(self._process, "write", self._key, None, sim.now_ns, None, "info")
        value = sim.new_value()
        try:
            self._written = (await self._client.put(self._key, value)).revision
        except RaftstateError as error:
            outcome = "info" if isinstance(error, IndefiniteError) else "never"
            sim.ended(event._replace(value=value, outcome=outcome))
            raise
        sim.ended(event._replace(value=value, end_ns=sim.now_ns, outcome="ok"))

    async def _read(self) -> None:
        key, invoke_ns = self._random.choice(KEYS), self._sim.now_ns
        pair = await self._client.get(key)
        value = None if pair is None else pair.value
        self._sim.ended(Event(self._process, "read", key, value, invoke_ns, self._sim.now_ns, "ok"))

    async def _wait_for_event(self) -> None:
        while self._watched < self._written:
            self._delivered.clear()
            await self._delivered.wait()

    async def _watch(self) -> None:
        while True:
            try:
                async for event in self._client.watch(self._key, start_revision=self._watched + 1):
                    self._watched = event.revision
                    self._delivered.set()
            except OutOfRangeError as error:  # in some seeds, history is kept for only a second
                self._watched = cast(int, error.detail["compacted_revision"]) - 1
                self._delivered.set()
