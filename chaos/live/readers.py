"""Bounded reads, a mirror and a watch at each node. `freshness` judges what they saw.

They use the library, but can reach only their own node. Otherwise the library would leave a node that is cut
off, and that node is the one most likely to serve an old state.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Literal

import msgspec
from typing_extensions import override

from chaos.history import Operation, Recorder
from chaos.live.clients import KEY_PREFIX, PINNED_TIMEOUT_S, TIMEOUT_S, ended_ns, written_value
from raftstate.client import AsyncClient
from raftstate.client.connection.connections import to_nodes
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.transport import LazyStream, Method, Request, Response, Stream, Transport
from raftstate.client.watch.mirror import AsyncMirror
from raftstate.errors import RaftstateError

BOUNDED, MIRROR = KINDS = ("bounded", "mirror")
"""The `consistency` of the recorded reads."""
LAG_MS = 50
"""The lag that followers should stay under, and the default of `max_lag_ms`."""
DISTANT_LAG_MS = 1_200
"""The manual's `max_lag_ms` for nodes that are 80 ms apart."""
IfStale = Literal["fail", "wait"]
BOUNDS: tuple[tuple[int, IfStale], ...] = ((LAG_MS, "fail"), (LAG_MS, "wait"), (DISTANT_LAG_MS, "wait"))
"""`max_lag_ms` and `if_stale` of each node's readers. The last is served on a busy machine, too."""
PAUSE_S = 0.15
"""Mean pause between two reads of a reader."""
RETRY_S = 1.0
END_KEY = f"{KEY_PREFIX}end"
"""Written after the load has stopped, so that watches know when they have received everything."""
READS_MIN = 5
"""A node only counts as tested with this many reads of each kind."""


class Watched(msgspec.Struct):
    """The events of the watch at one node."""

    node: str
    after: int | None = None
    """The watch began after the write of this value; None: before all writes."""
    values: list[int] = []
    arrivals_ns: list[int] = []
    """When each value arrived."""
    removed_ns: int | None = None
    """When the node was removed, which ended the watch; None: it stayed."""


def as_of_ns(read: Operation) -> int:
    """Return the claim of a successful read: it includes every write acknowledged before this time."""
    assert read.bound_ns is not None
    return read.invoke_ns - read.bound_ns


class OneNode(Transport):
    """A `Transport` on which all addresses but one are unreachable."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._transport = to_nodes()

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        self._require_own(address)
        return await self._transport.unary(address, method, request, timeout_s, silent_s)

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        async def open_stream() -> Stream[Request, Response]:
            self._require_own(address)
            return self._transport.stream(address, method)

        return LazyStream(open_stream)

    @override
    async def close(self) -> None:
        await self._transport.close()

    def _require_own(self, address: str) -> None:
        if address != self._endpoint:
            raise RpcFailure(address, StatusCode.UNAVAILABLE, f"only {self._endpoint} is reachable", None)


class Readers:
    """The readers of all nodes. `reads` and `watches` have what they saw.

    Args:
        writes: the load's acknowledged writes, in the order of their ends. It grows during the run.
        now_ns: returns the time since the run began.
        seed: the seed for pauses and keys.
        tell: called with a text if a watch or a mirror has to begin again.
    """

    def __init__(
        self, writes: Sequence[Operation], now_ns: Callable[[], int], seed: int, tell: Callable[[str], None]
    ) -> None:
        self._writes = writes
        self._now_ns = now_ns
        self._random = random.Random(f"{seed}/readers")
        self._tell = tell
        self._processes = itertools.count(1)
        self.reads = Recorder()
        self.watches: list[Watched] = []
        self._complete: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._present: dict[str, tuple[Watched, asyncio.Task[None]]] = {}

    def add(self, name: str, endpoint: str) -> None:
        """Start the readers of a node."""
        watched, revision = Watched(name), 0
        if self._writes:
            last = self._writes[-1]
            assert last.revision is not None
            watched.after, revision = written_value(last), last.revision
        self.watches.append(watched)
        self._tasks.append(asyncio.create_task(self._run(endpoint, watched, revision)))
        self._present[name] = watched, self._tasks[-1]

    def remove(self, name: str) -> None:
        """Stop the readers of a node."""
        watched, task = self._present.pop(name)
        watched.removed_ns = self._now_ns()
        task.cancel()

    async def close(self) -> None:
        """Stop all readers. Raises the error of a reader that has crashed."""
        for _, task in self._present.values():
            task.cancel()
        for outcome in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    def have_read(self, since_ns: int) -> bool:
        """Return whether each node has served enough reads of a state that is newer than a moment."""
        return all(has_served(self.reads.operations, name, since_ns) for name in self._present)

    def have_tried(self, cut_ns: int) -> bool:
        """Return whether each node has been asked for enough reads since a cut began."""
        writes = self._writes[bisect_left(self._writes, cut_ns, key=ended_ns) :]
        return all(
            was_tried(self.reads.operations, writes, name, cut_ns, self._now_ns()) for name in self._present
        )

    def have_watched_all(self) -> bool:
        """Return whether each node's watch has reached the write of `END_KEY`."""
        return self._complete.issuperset(self._present)

    async def _run(self, endpoint: str, watched: Watched, revision: int) -> None:
        client = AsyncClient((endpoint,), timeout=TIMEOUT_S, transport=partial(OneNode, endpoint))
        async with client, asyncio.TaskGroup() as group:
            group.create_task(self._watch(client, watched, revision))
            group.create_task(self._keep_mirror(client, watched.node))
            for max_lag_ms, if_stale in BOUNDS:
                group.create_task(self._read_bounded(client, watched.node, max_lag_ms, if_stale))

    async def _watch(self, client: AsyncClient, watched: Watched, revision: int) -> None:
        while True:
            watch = client.watch(prefix=KEY_PREFIX, start_revision=revision + 1)
            try:
                async for event in watch:
                    if event.key == END_KEY.encode():
                        self._complete.add(watched.node)
                        return
                    watched.values.append(int(event.value))
                    watched.arrivals_ns.append(self._now_ns())
            except RaftstateError as error:
                self._tell(f"the watch at {watched.node} ended, and is resumed: {error}")
            revision = watch.revision
            await asyncio.sleep(RETRY_S)

    async def _keep_mirror(self, client: AsyncClient, node: str) -> None:
        while True:
            try:
                async with client.mirror(prefix=KEY_PREFIX) as mirror:
                    await self._read_mirror(mirror, node)
            except RaftstateError as error:
                self._tell(f"the mirror at {node} could not begin: {error}")
            await asyncio.sleep(RETRY_S)

    async def _read_mirror(self, mirror: AsyncMirror, node: str) -> None:
        process = next(self._processes)
        while True:
            read = self._invoke(process, node, MIRROR, mirror.staleness_ms)
            # The age is taken after the invoke, so that a stall in between can't make the claim stronger.
            self._succeed(read, mirror.staleness_ms, mirror.get(read.key.removeprefix(KEY_PREFIX)))
            await self._pause()

    async def _read_bounded(self, client: AsyncClient, node: str, max_lag_ms: int, if_stale: IfStale) -> None:
        process = next(self._processes)
        while True:
            read = self._invoke(process, node, BOUNDED, self._random.uniform(0, max_lag_ms))
            try:
                pair = await client.get(
                    read.key,
                    consistency="bounded",
                    max_lag_ms=max_lag_ms,
                    if_stale=if_stale,
                    timeout=PINNED_TIMEOUT_S,
                )
            except RaftstateError:
                self.reads.end(read, "fail", self._now_ns())
            else:
                age_ms: float = max_lag_ms
                if pair is not None and pair.staleness_ms is not None:
                    age_ms = min(age_ms, pair.staleness_ms)
                self._succeed(read, age_ms, None if pair is None else pair.value)
            await self._pause()

    def _invoke(self, process: int, node: str, kind: str, age_ms: float) -> Operation:
        """Begin a read of the key that was written this long ago, because an older state lacks that write."""
        now_ns = self._now_ns()
        count = bisect_left(self._writes, now_ns - age_ms * 1e6, key=ended_ns)
        key = self._writes[count - 1].key if count else f"{KEY_PREFIX}0"
        read = self.reads.invoke(process, "read", key, None, now_ns, kind)
        read.node = node
        return read

    def _succeed(self, read: Operation, age_ms: float, value: bytes | None) -> None:
        read.bound_ns = math.ceil(age_ms * 1e6)
        self.reads.end(read, "ok", self._now_ns(), None if value is None else int(value))

    async def _pause(self) -> None:
        await asyncio.sleep(self._random.uniform(0, 2 * PAUSE_S))


def has_served(reads: Sequence[Operation], node: str, since_ns: int) -> bool:
    """Return whether a node has served `READS_MIN` reads of each kind from a state newer than a moment."""
    served = [read for read in _begun_since(reads, node, since_ns) if read.outcome == "ok"]
    return _are_enough([read for read in served if as_of_ns(read) >= since_ns])


def was_tried(
    reads: Sequence[Operation], load: Iterable[Operation], node: str, from_ns: int, to_ns: int
) -> bool:
    """Return whether `READS_MIN` reads of each kind began at a node during a cut, answered or not.

    They count once a write of the `load` has succeeded in the cut. Until then, an old state lacks nothing.
    """
    writes = (
        each for each in load if each.f != "read" and each.outcome == "ok" and each.invoke_ns >= from_ns
    )
    written_ns = min(map(ended_ns, writes), default=to_ns)
    return _are_enough([read for read in _begun_since(reads, node, written_ns) if read.invoke_ns < to_ns])


def _begun_since(reads: Sequence[Operation], node: str, since_ns: int) -> list[Operation]:
    first = bisect_left(reads, since_ns, key=lambda read: read.invoke_ns)
    return [read for read in reads[first:] if read.node == node]


def _are_enough(reads: Sequence[Operation]) -> bool:
    return all(sum(read.consistency == kind for read in reads) >= READS_MIN for kind in KINDS)
