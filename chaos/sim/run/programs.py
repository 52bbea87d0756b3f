"""Programs that use the product's own client library over `wire`. They write one or two keys, delete, compare
and set, read one key or all, and cancel slow calls. One of them watches all changes. Beside each
client runs a program that makes plain calls (`plain`).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, cast, get_args
from unittest import mock

from chaos.invariants import Violation
from chaos.invariants.views import Pair
from chaos.invariants.watches import Change
from chaos.sim.run.events import BURST_PROCESS, KEYS, Event, short
from chaos.sim.run.operators import DRIFT_MAX
from chaos.sim.run.plain import PlainCaller
from chaos.sim.run.slots import DEADLINE_S
from chaos.sim.run.wire import SimWire
from raftstate.client import AsyncClient, Put, where
from raftstate.client.batching import pipeline
from raftstate.errors import IndefiniteError, InvariantError, OutOfRangeError, RaftstateError
from raftstate.protocol import clocks
from raftstate.protocol.requests import MAX_LAG_MS_OMITTED
from raftstate.protocol.types import Consistency, IfStale
from raftstate.server.machine.types import SessionId
from raftstate.server.rpc import refusals

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation

ANSWERED_S = 0.006
"""After this time a write is usually done, but not answered yet."""
CANCELLED_AFTER_S = (0.01, 1.0)
"""How long a program waits before it cancels its call."""
TIMEOUT_S = (0.05, 0.5, DEADLINE_S, DEADLINE_S)
"""Timeouts of calls. Some are short."""
ALL = b"k"
"""The common prefix of all `KEYS` and `LONG_KEYS`, which no other key has."""
PAGE_SIZE = 2
"""Of scans, so that they take several pages, which may come from different nodes."""
MAX_LAG_MS = (20, 50, 500)
"""Bounds for the age of reads."""
IF_STALE: tuple[IfStale, ...] = ("forward", "wait", "fail")
"""How a read is handled if a node can't keep its bound. Each process always uses the same option."""


class Watched(NamedTuple):
    """The events that a watch has delivered, from a revision on."""

    start: int
    events: list[Change]


class LibraryClient:
    """A client of the library, with several concurrent calls.

    Args:
        sim: the simulation.
        number: the number of the client. Its processes are numbered from ten times that.
        slots: number of concurrent calls.
    """

    def __init__(self, sim: Simulation, number: int, slots: int) -> None:
        self._sim = sim
        self._number = number
        self._slots = slots
        self._random = random.Random(f"{sim.seed}/library/{number}")
        self._wire = SimWire(sim, self._random)
        self._plain = PlainCaller(sim, number)
        self._open = 0
        self.told: list[Watched] = []
        """The events of its watches. A new watch begins if the history that the old one needed is
        compacted.
        """
        self._last_read: dict[bytes, bytes | None] = {}
        self.transactions: list[tuple[bytes, bytes]] = []
        """The values that each transaction should write."""
        self._revision = 0
        """The last revision that this client has seen."""

    @contextmanager
    def in_this_world(self) -> Iterator[None]:
        """Let the library use the seed for random numbers, the world's clock, and its simulated connections.
        An unexpected error in a service ends the run instead of being sent to a client.
        """
        # The shared generator, because a list of the modules that use it would get out of date.
        random_state = random.getstate()
        random.seed(f"{self._sim.seed}/library/{self._number}/drawn")
        refusal = refusals._refuse_unexpected

        def unforeseen(error: Exception, *, write: bool) -> refusals.Refusal:
            self._sim.cluster.loop.end_run(error)
            return refusal(error, write=write)

        with (
            mock.patch.object(refusals, "_refuse_unexpected", unforeseen),
            mock.patch.object(pipeline, "secrets", mock.Mock(randbits=random.getrandbits)),
            mock.patch.object(clocks, "time", mock.Mock(clock_gettime=lambda _: self._sim.now_ns / 1e9)),
            ExitStack() as stack,
        ):
            stack.callback(random.setstate, random_state)
            yield

    def start(self) -> None:
        """Start working."""
        endpoints = tuple(node.addresses[1] for node in self._sim.cluster.nodes.values())
        self._client = AsyncClient(endpoints, timeout=DEADLINE_S, transport=lambda: self._wire)
        works = [self._watch(), *(self._work(self._number * 10 + slot) for slot in range(self._slots))]
        self._tasks = [self.spawn(work) for work in (*works, self._plain.work())]

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task. Its failure ends the run."""
        task = self._sim.cluster.loop.create_task(work)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._sim.cluster.loop.end_run(error)

    @property
    def busy(self) -> bool:
        """Whether any call is open."""
        return bool(self._open) or self._plain.is_busy

    @property
    def watched_at(self) -> str | None:
        """The address of the node that serves its watch; None: there has been none yet."""
        return self._client._connected().tracker.home

    def write_unheard(self, count: int) -> SessionId | None:
        """Send many writes at once, and break the streams before the answers arrive. They are soon sent
        again. Return the session of these writes; None: there is none, and nothing was written.
        """
        session = self._client._connected().pipeline._session
        if session is None:
            return None
        for _ in range(count):
            value = self._sim.new_value()
            key = b"burst/" + value
            write = self._done(BURST_PROCESS, "write", {key: value}, self._put(key, value))
            self.spawn(self._counted(write))
        self._sim.later(ANSWERED_S, self._wire.reset)
        return SessionId(session.index, session.nonce)

    async def _watch(self) -> None:
        start = 1
        while True:
            watched = Watched(start, [])
            self.told.append(watched)
            try:
                async for event in self._client.watch(prefix="", start_revision=start):
                    value = event.value if event.kind == "put" else None
                    watched.events.append((event.revision, event.key, value))
            except OutOfRangeError as error:
                start = cast(int, error.detail["compacted_revision"])
                self._sim.tell(f"the library's watch continues at revision {start}")
                if start > self._sim.compacted_revision:
                    self._sim.violated(
                        "watches",
                        f"the library's watch has to begin at revision {start}, because earlier ones are "
                        f"compacted, but only those before {self._sim.compacted_revision} are",
                    )

    def _redirect_if_stranded(self) -> None:
        """A client can't find a cluster whose members were all replaced between two of its looks at them.
        Then the operator must point one of its addresses to a new member.
        """
        nodes = self._sim.cluster.nodes
        addresses = [nodes[id].addresses[1] for id in self._sim.operators.voters()]
        known = {*self._client.endpoints, *self._client._connected().tracker._learned}
        if addresses and known.isdisjoint(addresses):
            self._sim.tell(f"the library knows no voter, so its first address now leads to {addresses[0]}")
            self._wire.redirected[self._client.endpoints[0]] = addresses[0]

    def try_all(self) -> None:
        """Let the library write and read once more after the heal."""
        cluster = self._sim.cluster
        self._redirect_if_stranded()
        task = cluster.loop.create_task(self._try_all())
        cluster.run_until(task.done, 4 * DEADLINE_S)
        error = task.exception()
        if isinstance(error, RaftstateError):
            raise Violation(
                "convergence", f"the library fails after all faults have ended: {error!r}"
            ) from error
        task.result()

    async def _try_all(self) -> None:
        process, key = self._number * 10, KEYS[0]
        value, invoke_ns = self._sim.new_value(), self._sim.now_ns
        written = await self._client.put(key, value)
        self._sim.ended(Event(process, "write", key, value, invoke_ns, self._sim.now_ns, "ok"))
        for consistency in get_args(Consistency):
            max_lag_ms = self._sim.distances.max_lag_ms if consistency == "bounded" else MAX_LAG_MS_OMITTED
            pair = await self._client.get(key, consistency=consistency, max_lag_ms=max_lag_ms)
            if consistency in ("linearizable", "session") and (pair is None or pair.value != value):
                raise Violation("session_reads", f"{pair} is read ({consistency}) after {written} was told")

    async def _work(self, process: int) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(1 / self._sim.think_s))
            if self._sim.healing:
                return
            await self._counted(self._call(process))

    async def _counted(self, call: Coroutine[Any, Any, None]) -> None:
        self._open += 1
        try:
            await call
        finally:
            self._open -= 1

    async def _call(self, process: int) -> None:
        drawn, key = self._random.random(), self._random.choice(self._sim.long_keys.known)
        may_store = key in self._sim.long_keys.storable
        if drawn < 0.35 and may_store:
            await self._write(process, key)
        elif drawn < (0.42 if may_store else 0.62):
            await self._done(process, "write", {key: None}, self._delete(key))
        elif drawn < 0.50:
            await self._write_two(process, key)
        elif drawn < 0.62:
            await self._cas(process, key)
        elif drawn < 0.80:
            await self._read(process, key)
        else:
            await self._read_all(process)

    async def _write(self, process: int, key: bytes) -> None:
        value = self._sim.new_value()
        await self._done(process, "write", {key: value}, self._put(key, value))

    async def _put(self, key: bytes, value: bytes) -> int:
        return (await self._client.put(key, value, timeout=self._random.choice(TIMEOUT_S))).revision

    async def _delete(self, key: bytes) -> int:
        return (await self._client.delete(key, timeout=self._random.choice(TIMEOUT_S))).revision

    async def _write_two(self, process: int, key: bytes) -> None:
        other = self._random.choice([each for each in self._sim.long_keys.storable if each != key])
        value, beside = self._sim.new_value(), self._sim.new_value()
        self.transactions.append((value, beside))
        work = self._put_two(Put(key, value), Put(other, beside))
        await self._done(process, "write", {key: value, other: beside}, work)

    async def _put_two(self, put: Put, other: Put) -> int:
        return (await self._client.txn().then(put, other).commit()).revision

    async def _cas(self, process: int, key: bytes) -> None:
        old, value = self._last_read.get(key), self._sim.new_value()
        await self._done(process, "cas", {key: (old, value)}, self._compare_and_set(key, old, value))

    async def _compare_and_set(self, key: bytes, old: bytes | None, value: bytes) -> int | None:
        compare = where(key).version == 0 if old is None else where(key).value == old
        done = await self._client.txn().when(compare).then(Put(key, value)).commit()
        return done.revision if done.succeeded else None

    async def _done(
        self, process: int, f: str, changes: Mapping[bytes, Any], work: Coroutine[Any, Any, int | None]
    ) -> None:
        """Run operations that make changes, all at once, and record their outcomes for each key."""
        sim, invoke_ns = self._sim, self._sim.now_ns
        for key, value in changes.items():
            sim.tell(f"p{process} {f} {short(key)} {value!r} by the library")
        retry_s = None if self._random.random() < 0.9 else self._random.uniform(*CANCELLED_AFTER_S)
        outcome = "ok"
        try:
            async with asyncio.timeout(retry_s):
                revision = await work
            if revision is None:
                outcome = "fail"
            else:
                self._saw(revision)
                for key, value in changes.items():
                    self._last_read[key] = value[1] if isinstance(value, tuple) else value
                    if value is None:
                        sim.session_reads.deleted(self._number, key, revision)
                    else:
                        sim.wrote(self._number, key, revision)
        except IndefiniteError:
            outcome = "info"
        except InvariantError:
            raise
        except RaftstateError as error:
            outcome = "never"
            sim.tell(f"p{process} is told: {type(error).__name__}")
        except TimeoutError:  # the program's own timeout, not the library's
            outcome = "info"
        end_ns = None if outcome == "info" else sim.now_ns
        for key, value in changes.items():
            sim.ended(Event(process, f, key, value, invoke_ns, end_ns, outcome))

    def _saw(self, revision: int) -> None:
        self._revision = max(self._revision, revision)
        self._sim.views.shown(self._sim.now_ns, revision)

    async def _read(self, process: int, key: bytes) -> None:
        sim, invoke_ns = self._sim, self._sim.now_ns
        linearizable = self._random.random() < 0.7
        known = sim.session_reads.known(self._number, key)
        try:
            pair = await self._client.get(
                key, consistency="linearizable" if linearizable else "session", timeout=2.0
            )
        except InvariantError:
            raise
        except RaftstateError:
            return  # unknown, which is allowed
        value, revision = (None, 0) if pair is None else (pair.value, pair.mod_revision)
        sim.session_reads.read(self._number, key, known, revision, sim.revision)
        self._saw(revision)
        if linearizable:
            self._last_read[key] = value
            sim.ended(Event(process, "read", key, value, invoke_ns, sim.now_ns, "ok"))

    async def _read_all(self, process: int) -> None:
        """Read all keys at once. The result is checked later, when all changes are known."""
        sim, invoke_ns = self._sim, self._sim.now_ns
        how = self._random.choice(("scan", "linearizable", "bounded", "bounded", "session", "local"))
        max_lag_ms = self._random.choice(MAX_LAG_MS)
        # Nodes measure the bound with clocks of their own.
        oldest_ns = invoke_ns - int(max_lag_ms * 1e6 * (1 + 2 * DRIFT_MAX))
        floor = {"bounded": sim.views.floor(oldest_ns), "session": self._revision, "local": 0}.get(
            how, sim.views.floor(invoke_ns)
        )
        try:
            if how == "scan":
                scan = self._client.scan(prefix=ALL, page_size=PAGE_SIZE, timeout=2.0)
                pairs = [pair async for pair in scan]
                revision = cast(int, scan.revision)
            else:
                found = await self._client.range(
                    prefix=ALL,
                    consistency=cast(Consistency, how),
                    max_lag_ms=max_lag_ms if how == "bounded" else MAX_LAG_MS_OMITTED,
                    if_stale=IF_STALE[process % len(IF_STALE)],
                    timeout=2.0,
                )
                pairs, revision = list(found), found.revision
                if found.staleness_ms is not None:
                    told_ns = invoke_ns - int(found.staleness_ms * 1e6)
                    floor = max(floor, sim.views.floor(max(0, told_ns)))
        except InvariantError:
            raise
        except RaftstateError:
            return  # unknown, which is allowed
        sim.tell(f"p{process} reads all, {how}: revision {revision}")
        shown = [Pair(pair.key, pair.value, pair.mod_revision) for pair in pairs]
        sim.views.saw(f"p{process}, a {how} read,", ALL, floor, revision, shown)
        self._saw(revision)
