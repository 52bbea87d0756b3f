"""Applies faults to a cluster under load, and records them with their times."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Literal

import msgspec

from chaos.history import Recorder
from chaos.live.clients import TIMEOUT_S, Load
from chaos.live.etcd.load import EtcdLoad
from chaos.live.etcd.programs import EtcdPrograms
from chaos.live.observer import Observer
from chaos.live.overload import Overload, overload
from chaos.live.phases import Phase
from chaos.live.programs import Programs
from chaos.live.readers import Readers
from cluster.interface import Cluster, DiskReads, Link, around
from raftstate.client import AsyncClient
from raftstate.errors import FailedPreconditionError, RaftstateError

LEADER_TIMEOUT_S = 60.0
CAUGHT_UP_TIMEOUT_S = 60.0
COPIED_PER_S = 10_000
"""A node that needs a snapshot gets one more second for this many revisions. The store grows during a run."""
SETTLE_S = 30.0
"""How long nodes may take to have the same content after all faults are undone."""
LOOK_S = 0.05
HUNG_SYNC_S = 600.0
SPARE = "n4"
"""The node that is added and removed."""


class Fault(msgspec.Struct):
    """A fault, or another change to the cluster.

    `node`: the affected node; empty: several. `to_ns`: when it was undone; None: never, or it was momentary.
    """

    kind: str
    node: str
    from_ns: int
    to_ns: int | None = None
    links: list[Link] = []


Installed = Literal["installed", "skipped", "indeterminate"]


class FailedStartError(Exception):
    """A node has ended at its start. Unlike a slow start, that can't be blamed on a busy machine."""


def is_failed_start(error: RaftstateError) -> bool:
    """Return whether a cluster's error says that a node has ended at its start, by its own fault."""
    return "ended at its start" in error.message and "can't listen" not in error.message


class Stage:
    """The cluster and its load, as scenarios use them.

    Args:
        cluster: a running cluster.
        seed: the seed for the load.
        tell: called with a text for each step.
        pinned: whether each node gets clients and readers that know only this node.
        rate: share of the usual load.
        balancer: the only address that the library's clients know; empty: they know the nodes.
        etcd: whether the pinned clients speak etcd's API, and also watch and lock with it.
        long_keys: see `Load`.
    """

    def __init__(
        self,
        cluster: Cluster,
        seed: int,
        tell: Callable[[str], None],
        *,
        pinned: bool = True,
        rate: float = 1.0,
        balancer: str = "",
        etcd: bool = False,
        long_keys: bool = False,
    ) -> None:
        self.seed = seed
        self._pinned = pinned
        self._cluster = cluster
        self.tell = tell
        self._began_ns = time.monotonic_ns()
        self.endpoints = dict(cluster.endpoints)
        self.seen = list(self.endpoints)
        """All nodes that ever existed, including removed ones."""
        self.recorder = Recorder()
        self.balancer = balancer
        self.load = (EtcdLoad if etcd else Load)(
            self.recorder,
            self.now_ns,
            {"balancer": balancer} if balancer else self.endpoints,
            seed,
            rate,
            long_keys=long_keys,
        )
        self.programs = Programs(self.load.client, self.now_ns, seed, rate)
        self.etcd = EtcdPrograms(self.programs.locks, self.now_ns) if etcd else None
        self.readers = Readers(self.load.acknowledged, self.now_ns, seed, tell)
        self.observer = Observer(self.now_ns, rate)
        self.faults: list[Fault] = []
        self.counts: dict[str, Counter[Installed]] = {}
        """Kind of fault -> how often it was done, skipped, or possibly done."""
        self.skipped: dict[str, str] = {}
        """Kind of fault -> why it was skipped."""
        self.overloads: list[Overload] = []
        self.phases: list[Phase] = []

    @property
    def faults_by(self) -> str:
        """The tool that makes the faults."""
        return self._cluster.faults_by

    @property
    def names(self) -> list[str]:
        """The names of the nodes."""
        return list(self.endpoints)

    def now_ns(self) -> int:
        """Return the time since this stage was made."""
        return time.monotonic_ns() - self._began_ns

    def start(self) -> None:
        """Start the load and the observer."""
        self.load.start()
        self.programs.start()
        if self.etcd:
            self.etcd.start(self.endpoints)
        for name in self.names:
            self._meet(name)

    async def stop(self) -> None:
        """Begin no more operations, and wait for the open ones."""
        await asyncio.gather(self.load.stop(), self.programs.stop())
        if self.etcd:
            await self.etcd.stop()

    async def close(self) -> None:
        """Close all connections."""
        await self.stop()
        await self.observer.stop()
        await self.load.close()
        await self.readers.close()
        if self.etcd:
            await self.etcd.close()

    async def leader(self) -> str:
        """Return the name of the leader, as soon as there is one.

        Raises the errors of `_in_time`.
        """
        async with self._in_time(LEADER_TIMEOUT_S):
            while (leader := self.observer.leader()) is None:  # noqa: ASYNC110 - others change it
                await asyncio.sleep(LOOK_S)
        return leader

    @asynccontextmanager
    async def _in_time(self, seconds: float) -> AsyncIterator[None]:
        """Wait for the nodes for this long.

        Raises TimeoutError if they don't get there. Raises `FailedPreconditionError` if this machine is too
        busy to blame them.
        """
        began_ns = self.now_ns()
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            if late := self.observer.late(began_ns):
                raise FailedPreconditionError(
                    f"{', '.join(late)} answered too late to tell whether the nodes came back: this machine"
                    " is too busy. Run it again when less else runs"
                ) from None
            raise

    def new_client(self) -> AsyncClient:
        """Return a client that has seen nothing yet. Others refuse a leader that lost what they have seen, so
        they can't tell what was lost.
        """
        return AsyncClient(tuple(self.endpoints.values()), timeout=TIMEOUT_S)

    async def caught_up(self) -> None:
        """Wait until every node is a voter, and has everything that was committed before the call.

        Raises the errors of `_in_time`.
        """
        began_ns = self.now_ns()
        needed = None
        async with self._in_time(CAUGHT_UP_TIMEOUT_S + self.observer.revision / COPIED_PER_S):
            while True:
                told = self.observer.all_since(began_ns)
                leader = self.observer.leader()
                if needed is None and leader is not None and leader in told:
                    needed = told[leader].commit_index
                applied = [each.header.applied_index for each in told.values()]
                voters = {
                    frozenset(member.name for member in each.members if not member.learner)
                    for each in told.values()
                }
                if needed is not None and voters == {frozenset(self.names)} and min(applied) >= needed:
                    return
                await asyncio.sleep(LOOK_S)

    async def promoted(self, name: str) -> None:
        """Wait until a new node has caught up, and has a vote. Raises the errors of `_in_time`."""
        async with self._in_time(CAUGHT_UP_TIMEOUT_S):
            while not self.observer.is_voter(name):  # noqa: ASYNC110 - others change it
                await asyncio.sleep(LOOK_S)

    async def make_leader(self, name: str) -> None:
        """Let a node lead. Raises the errors of `_in_time`."""
        async with self._in_time(LEADER_TIMEOUT_S):
            while await self.leader() != name:
                try:
                    await self.load.client.transfer_leader(name)
                except RaftstateError as error:
                    self.tell(f"{name} does not lead yet: {error}")
                await asyncio.sleep(LOOK_S)

    async def agree(self) -> bool:
        """Return whether all nodes reach the same content in time.

        Raises `FailedPreconditionError` if this machine is too busy to tell.
        """
        began_ns = self.now_ns()

        def are_equal() -> bool:
            told = self.observer.all_since(began_ns).values()
            return len({(each.header.applied_index, each.digest) for each in told}) == 1

        return await self.settle(are_equal)

    async def settle(self, is_settled: Callable[[], bool]) -> bool:
        """Wait for a condition that healthy nodes soon meet. Return whether they met it in time.

        Raises `FailedPreconditionError` if this machine is too busy to tell.
        """
        try:
            async with self._in_time(SETTLE_S):
                while not is_settled():  # noqa: ASYNC110 - others change it
                    await asyncio.sleep(LOOK_S)
        except TimeoutError:
            return False
        return True

    async def isolate(self, name: str) -> None:
        """Cut a node off from all others. Its clients still reach it."""
        await self.cut("partition", around(name, self.names), name)

    async def cut(self, kind: str, links: Iterable[Link], node: str = "") -> None:
        """Cut links."""
        links = list(links)
        await self.do(kind, node, lambda: self._cluster.cut(links), links)

    async def heal(self) -> None:
        """Undo all cuts."""
        self.tell("heal")
        self._over(lambda fault: bool(fault.links))  # from now on they are partly undone
        await asyncio.to_thread(self._cluster.heal)

    async def slow(self, links: Iterable[Link], latency_ms: int, jitter_ms: int) -> None:
        """Delay the traffic on some links."""
        links = list(links)
        await self.do("slow links", "", lambda: self._cluster.slow(links, latency_ms, jitter_ms), links)

    async def kill(self, name: str) -> None:
        """End a node with SIGKILL."""
        await self.do("kill", name, lambda: self._cluster.kill(name))

    async def restart(self, name: str) -> None:
        """Start a node that was stopped or killed."""
        self.tell(f"restart {name}")
        try:
            await asyncio.to_thread(self._cluster.restart, name)
        except RaftstateError as error:
            if is_failed_start(error):
                raise FailedStartError(str(error)) from error
            raise
        self._over(lambda fault: fault.kind in ("kill", "lost disk") and fault.node == name)

    async def pause(self, name: str) -> None:
        """Pause a node's process."""
        await self.do("pause", name, lambda: self._cluster.pause(name))

    async def resume(self, name: str) -> None:
        """Resume a node's process."""
        self.tell(f"resume {name}")
        await asyncio.to_thread(self._cluster.resume, name)
        self._over(lambda fault: fault.kind == "pause" and fault.node == name)

    async def lose_disk(self, name: str) -> None:
        """Kill a node, and delete its data."""

        def lose() -> None:
            self._cluster.kill(name)
            self._cluster.wipe(name)

        await self.do("lost disk", name, lose)

    async def slow_disk(self, name: str, sync_s: float) -> bool:
        """Delay each sync of a node. Return whether that could be done."""
        return await self.do("slow disk", name, lambda: self._cluster.delay_syncs(name, sync_s))

    async def hang_disk(self, name: str) -> bool:
        """Let no sync of a node end. Return whether that could be done."""
        return await self.do("hung disk", name, lambda: self._cluster.delay_syncs(name, HUNG_SYNC_S))

    async def chill_disk(self, name: str, reads_per_s: int) -> bool:
        """Let a node read its state from a limited disk. Return whether that could be done."""
        return await self.do("cold disk", name, lambda: self._cluster.chill_disk(name, reads_per_s))

    def disk_reads(self, name: str) -> DiskReads:
        """Return the reads of a node since its start."""
        return self._cluster.disk_reads(name)

    async def heal_disks(self) -> None:
        """Undo all slow, hung and cold disks."""
        self._over(lambda fault: fault.kind in ("slow disk", "hung disk", "cold disk"))
        await asyncio.to_thread(self._cluster.heal_disks)

    async def upgrade(self, name: str) -> None:
        """Stop a node, and restart it with the newest code."""
        await self.do("upgrade", name, lambda: self._cluster.upgrade(name))
        self._over(lambda fault: fault.kind == "upgrade")

    async def cut_power(self) -> None:
        """Cut the power of all nodes and disks, and restore it."""
        await self.do("power cut", "", self._cluster.cut_power)

    async def shift_clock(self, name: str, seconds: float) -> None:
        """Shift a node's time of day by this many seconds from the real time."""
        await self.do("clock jump", name, lambda: self._cluster.shift_clock(name, seconds))

    async def overload(self, seconds: float) -> None:
        """Let bulk writers overload the cluster for this long."""
        self.tell("overload")
        async with AsyncExitStack() as started:
            try:
                url = ",".join(self.endpoints.values())
                seen = await started.enter_async_context(overload(url, "rows", self.balancer))
            except RaftstateError as error:
                self._skip("overload", error)
                return
            self.counts.setdefault("overload", Counter())["installed"] += 1
            self.faults.append(Fault("overload", "", self.now_ns()))
            await asyncio.sleep(seconds)
            self._over(lambda fault: fault.kind == "overload")
        self.overloads.append(seen)

    async def add(self, name: str) -> None:
        """Add a node, and clients for it."""
        if await self.do("new member", name, lambda: self._cluster.add(name)):
            if name not in self.seen:
                self.seen.append(name)
            self._meet(name)

    async def remove(self, name: str) -> None:
        """Remove a node that was added, and its clients."""
        if (
            await self.do("removed member", name, lambda: self._cluster.remove(name))
            and name in self.endpoints
        ):
            del self.endpoints[name]
            self._part(name)

    def moved(self, name: str) -> None:
        """Look for a node at the address that it has now."""
        self._part(name)
        self._meet(name)

    def _meet(self, name: str) -> None:
        endpoint = self.endpoints[name] = self._cluster.endpoints[name]
        self.observer.add(name, endpoint)
        if self._pinned:
            self.load.add(name, endpoint)
            self.readers.add(name, endpoint)

    def _part(self, name: str) -> None:
        self.observer.remove(name)
        if self._pinned:
            self.load.remove(name)
            self.readers.remove(name)

    def _over(self, which: Callable[[Fault], bool]) -> None:
        for fault in self.faults:
            if fault.to_ns is None and which(fault):
                fault.to_ns = self.now_ns()

    def _skip(self, kind: str, error: RaftstateError) -> None:
        self.counts.setdefault(kind, Counter())["skipped"] += 1
        self.skipped[kind] = str(error)
        self.tell(f"  skipped: {error}")

    async def do(self, kind: str, node: str, act: Callable[[], None], links: Iterable[Link] = ()) -> bool:
        """Apply and record a fault. Return whether it could be applied."""
        counts = self.counts.setdefault(kind, Counter())
        self.tell(f"{kind} {node}".rstrip())
        try:
            await asyncio.to_thread(act)
        except RaftstateError as error:
            if is_failed_start(error):
                raise FailedStartError(str(error)) from error
            self._skip(kind, error)
            return False
        except BaseException:
            counts["indeterminate"] += 1
            raise
        counts["installed"] += 1
        # The moment when the whole fault was in effect.
        self.faults.append(Fault(kind, node, self.now_ns(), links=list(links)))
        return True
