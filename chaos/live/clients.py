"""The load on a cluster under faults. Every write has a unique value, which identifies it.

Library clients know all nodes, or only a load balancer, and find the leader. Pinned clients are like programs
in another language: they make a plain gRPC call for each put or get, without a session. They know only one
node, and stay with it whatever it answers. If the node is cut off, they are the clients on its side.

Both start operations at a steady rate, however long the earlier ones take. So a store that hangs gets more of
them, not fewer, up to `OPEN_MAX`.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Literal, NamedTuple

import grpc
import grpc.aio

from chaos.history import Function, Operation, Recorder
from raftstate.client import AsyncClient, Put, where
from raftstate.errors import IndefiniteError, RaftstateError
from raftstate.pb.v1 import common_pb2, kv_pb2, kv_pb2_grpc

KEY_PREFIX = "register/"
KEYS = 24
"""Few keys, so that clients share them, but enough to keep the number of unknown writes per key low. Many of
them would make judging slow.
"""
LONG_KEY_BYTES = (481, 1_000, 2_048, 2_048)
"""The lengths of the first keys, if the nodes take long keys. They differ only at their ends."""
PACE_S = 1 / 70
"""Pause between two operations, for the library's clients and for the pinned clients of each node."""
OPEN_MAX = 200
"""Limit of concurrent operations, for the library's clients and for those of each node. More would show
nothing new, and only slow down a busy machine.
"""
TIMEOUT_S = 3.0
"""Timeout of the library's calls, long enough for an election."""
PINNED_TIMEOUT_S = 1.0
WRITES, CAS = 0.6, 0.1
"""Shares of the operations of the library's clients. The rest are reads."""
NEW_CLIENTS = 0.05
"""Share of the library's operations that a client does which has just connected. New clients and clients that
have been connected for long choose nodes in different ways."""
PINNED_WRITES = 0.85
"""Share of the pinned clients' operations. It is high, so that there are enough writes on each side of a
cut.
"""
GROUPS, GROUP_SIZE = 0.02, 8
"""How often pinned clients begin several calls at once, and how many. A node may serve those together."""
TRAILER = "raftstate-error-bin"

Known = Literal["ok", "fail", "info"]


class Answer(NamedTuple):
    """The result of a call. `revision`: that of a write; `answered`: it ended before the client's timeout."""

    outcome: Known
    value: int | None = None
    revision: int | None = None
    answered: bool = True
    compared: bool = True
    """False: a compare-and-set was refused, whatever the register held."""


Write = tuple[Function, object, Awaitable[Answer]]
"""A write's function and value in the history, and its call."""


def written_value(write: Operation) -> int:
    """Return the value that a write or a compare-and-set stores."""
    value: int = write.value[1] if write.f == "cas" else write.value
    return value


def ended_ns(operation: Operation) -> int:
    """Return the end of an operation that has ended."""
    assert operation.end_ns is not None
    return operation.end_ns


def _key(number: int, bytes_min: int) -> str:
    return KEY_PREFIX + str(number).rjust(bytes_min - len(KEY_PREFIX), "x")


class Load:
    """All clients of a run.

    Args:
        recorder: records the operations.
        now_ns: returns the time since the run began.
        endpoints: name of each node, or of the balancer -> host:port; new clients read the present ones.
        seed: the seed for random operations.
        rate: share of the usual rate of operations.
        long_keys: whether some keys are long. While a cluster is upgraded, it may refuse those.
    """

    def __init__(
        self,
        recorder: Recorder,
        now_ns: Callable[[], int],
        endpoints: dict[str, str],
        seed: int,
        rate: float,
        *,
        long_keys: bool = False,
    ) -> None:
        self._recorder = recorder
        self._now_ns = now_ns
        self._random = random.Random(f"{seed}/load")
        self._pace_s = PACE_S / rate
        lengths = dict(enumerate(LONG_KEY_BYTES if long_keys else ()))
        self._keys = [_key(number, lengths.get(number, 0)) for number in range(KEYS)]
        self._values = itertools.count(1)
        self._processes = itertools.count(1)
        self._free: dict[str, list[int]] = {}
        self._seen: dict[str, int | None] = {}
        """Key -> the value that was read last, which a compare-and-set expects."""
        self._open: set[asyncio.Task[None]] = set()
        self.client = AsyncClient(tuple(endpoints.values()), timeout=TIMEOUT_S)
        self._endpoints = endpoints
        self._channels: list[grpc.aio.Channel] = []
        self.acknowledged: list[Operation] = []
        """The acknowledged writes, in the order of their ends."""
        self._channel_of: dict[str, grpc.aio.Channel] = {}
        self._stubs: dict[str, kv_pb2_grpc.KVStub] = {}
        self.unanswered: set[int] = set()
        """`invoke_order` of the pinned clients' writes that their node did not answer before the timeout."""
        self.writes_begun: Counter[str] = Counter()
        """Number of writes that the pinned clients of each node began."""
        self._pacers: dict[str | None, asyncio.Task[None]] = {}

    def start(self) -> None:
        """Start the library's clients."""
        self._pacers[None] = asyncio.create_task(self._pace(None))

    def add(self, name: str, endpoint: str) -> None:
        """Start clients that know only this node."""
        self._channels.append(grpc.aio.insecure_channel(endpoint))
        self._channel_of[name] = self._channels[-1]
        self._stubs[name] = kv_pb2_grpc.KVStub(self._channels[-1])
        self._pacers[name] = asyncio.create_task(self._pace(name))

    def remove(self, name: str) -> None:
        """Let the clients of a node begin no more operations."""
        self._pacers.pop(name).cancel()

    def burst(self, node: str, count: int) -> None:
        """Let pinned clients of a node begin this many writes at once."""
        for _ in range(count):
            self._begin(self._operate(node, drawn=0.0))

    async def stop(self) -> None:
        """Begin no more operations, and wait for the open ones."""
        for pacer in self._pacers.values():
            pacer.cancel()
        await asyncio.gather(*self._pacers.values(), return_exceptions=True)
        await asyncio.gather(*self._open)

    async def close(self) -> None:
        """Close all connections."""
        await self.client.close()
        for channel in self._channels:
            await channel.close()

    async def _pace(self, node: str | None) -> None:
        due_s = time.monotonic()
        under_way: set[asyncio.Task[None]] = set()
        while True:
            is_group = node is not None and self._random.random() < GROUPS
            for _ in range(min(GROUP_SIZE if is_group else 1, OPEN_MAX - len(under_way))):
                task = self._begin(self._operate(node, self._random.random()))
                under_way.add(task)
                task.add_done_callback(under_way.discard)
            due_s = max(due_s + self._pace_s, time.monotonic())
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))

    def _begin(self, operation: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(operation)
        self._open.add(task)
        task.add_done_callback(self._open.discard)
        return task

    async def _operate(self, node: str | None, drawn: float) -> None:
        """Do one operation with a node's pinned client, or with the library's (None). `drawn` selects the
        operation.
        """
        key = self._random.choice(self._keys)
        call: Awaitable[Answer]
        f: Function
        value: object = None
        if drawn < (WRITES + CAS if node is None else PINNED_WRITES):
            f, value = "write", next(self._values)
            if node is not None:
                self.writes_begun[node] += 1
                f, value, call = self._pinned_write(node, key, value)
            elif drawn < WRITES:
                call = self._put(key, value)
            else:
                f, new, old = "cas", value, self._seen.get(key)
                value = [old, new]
                call = self._cas(key, old, new)
        else:
            f = "read"
            call = self._get(key) if node is None else self._pinned_get(node, key)
        side = node or "all"
        free = self._free.setdefault(side, [])
        process = free.pop() if free else next(self._processes)
        operation = self._recorder.invoke(process, f, key, value, self._now_ns())
        operation.node = side
        answer = await call
        self._end(operation, answer)
        free.append(process)

    def _end(self, operation: Operation, answer: Answer) -> None:
        is_read = operation.f == "read"
        if not answer.compared:  # in a history, a failed compare-and-set has found another value
            operation.f, operation.value = "write", written_value(operation)
        if answer.revision is not None:
            operation.revision = answer.revision
            self.acknowledged.append(operation)
        if is_read and answer.outcome == "ok":
            self._seen[operation.key] = answer.value
        if not answer.answered and not is_read:
            self.unanswered.add(operation.invoke_order)
        self._recorder.end(operation, answer.outcome, self._now_ns(), answer.value if is_read else None)

    # -- by the library

    @asynccontextmanager
    async def _some_client(self) -> AsyncIterator[AsyncClient]:
        """Yield the client that has been connected from the start, or sometimes a new one."""
        if self._random.random() >= NEW_CLIENTS:
            yield self.client
            return
        async with AsyncClient(tuple(self._endpoints.values()), timeout=TIMEOUT_S) as client:
            yield client

    async def _put(self, key: str, value: int) -> Answer:
        try:
            async with self._some_client() as client:
                done = await client.put(key, b"%d" % value)
        except IndefiniteError:
            return Answer("info")
        except RaftstateError:
            return Answer("fail")
        return Answer("ok", revision=done.revision)

    async def _cas(self, key: str, old: int | None, new: int) -> Answer:
        compare = where(key).version == 0 if old is None else where(key).value == b"%d" % old
        try:
            async with self._some_client() as client:
                done = await client.txn().when(compare).then(Put(key, b"%d" % new)).commit()
        except RaftstateError:
            # Also if it was definitely not done: "fail" would mean that its compare was false.
            return Answer("info")
        return Answer("ok", revision=done.revision) if done.succeeded else Answer("fail")

    async def _get(self, key: str) -> Answer:
        try:
            async with self._some_client() as client:
                pair = await client.get(key)
        except RaftstateError:
            return Answer("fail")
        return Answer("ok", None if pair is None else int(pair.value))

    # -- by one node

    def _pinned_write(self, node: str, key: str, value: int) -> Write:
        return "write", value, self._pinned_put(node, key, value)

    async def _pinned_put(self, node: str, key: str, value: int) -> Answer:
        request = kv_pb2.PutRequest(key=key.encode(), value=b"%d" % value)
        try:
            done = await self._stubs[node].Put(request, timeout=PINNED_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return _refusal(error)
        return Answer("ok", revision=done.header.revision)

    async def _pinned_get(self, node: str, key: str) -> Answer:
        try:
            got = await self._stubs[node].Get(kv_pb2.GetRequest(key=key.encode()), timeout=PINNED_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return Answer("fail")
        return Answer("ok", int(got.kv.value) if got.HasField("kv") else None)


def _refusal(error: grpc.aio.AioRpcError) -> Answer:
    """Return what is known of a write that was not acknowledged. Only an answer of the node itself is
    definite.
    """
    for name, value in error.trailing_metadata() or ():
        if name == TRAILER:
            outcome = common_pb2.Error.FromString(bytes(value)).outcome
            return Answer("fail" if outcome == common_pb2.OUTCOME_NOT_APPLIED else "info")
    return Answer("info", answered=error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED)
