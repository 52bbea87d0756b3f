"""Floods real nodes with calls that have large answers, and watches their memory."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import PIPE
from threading import Event, Thread

import grpc

import raftstate
from raftstate.pb.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    session_pb2,
    session_pb2_grpc,
)
from raftstate.supervisor import LocalCluster
from tests.system.memory import cases
from tests.system.memory.cases import Caller, Case
from tests.system.memory.doors import ANSWERED, GrpcDoor, JsonDoor, TcpDoor

ROOT = Path(__file__).parents[3]
BEYOND_MB = 300
"""A node may take this much more than its setting `client_memory_bytes`."""
PATIENT_S = 120.0


def anonymous_mb(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) * 1_024 // 10**6


class Peaks:
    """The highest memory of each node. A node with twice its bound is killed, to protect the machine."""

    def __init__(self, cluster: LocalCluster, bound_mb: int) -> None:
        self._cluster, self._bound_mb, self._peaks = cluster, bound_mb, Counter()

    def take(self) -> dict[str, int]:
        peaks, self._peaks = self._peaks, Counter()
        return dict(sorted(peaks.items()))

    @contextmanager
    def watching(self) -> Iterator[None]:
        ended = Event()
        thread = Thread(target=self._watch, args=(ended,))
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def _watch(self, ended: Event) -> None:
        while not ended.wait(0.01):
            for node in self._cluster.nodes:
                with suppress(OSError, IndexError):  # it is not running
                    used_mb = anonymous_mb(node.pid)
                    self._peaks[node.name] = max(used_mb, self._peaks[node.name])
                    if used_mb > 2 * self._bound_mb:
                        os.kill(node.pid, 9)


@dataclass
class Round:
    """What has come of many calls at once. `lone`: the outcome of one call before them."""

    name: str
    lone: str = ANSWERED
    outcomes: Counter[str] = field(default_factory=Counter)
    peaks_mb: dict[str, int] = field(default_factory=dict)
    elections: int = 0
    small_s: float = 0.0
    """The longest time of a small call beside them."""
    small_errors: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        peaks = "/".join(map(str, self.peaks_mb.values()))
        troubles = [f"{self.elections} elections"] * bool(self.elections) + self.small_errors[:1]
        troubles += [f"alone: {self.lone}"] * (self.lone != ANSWERED)
        figures = f"{peaks:>14} MB {self.small_s:5.2f} s  {dict(self.outcomes)}"
        return f"{self.name:58} {figures} {'; '.join(troubles)}"


class Flood:
    """Calls one node of a cluster: a follower, unless `at_leader`."""

    def __init__(self, cluster: LocalCluster, peaks: Peaks, *, at_leader: bool) -> None:
        self._cluster, self._peaks = cluster, peaks
        leader = cluster.wait_for_leader()
        self._at = max(
            range(len(cluster.nodes)), key=lambda at: (cluster.nodes[at].name == leader) == at_leader
        )
        self._endpoint = cluster.nodes[self._at].endpoint
        self._value = os.urandom(cases.VALUE_BYTES)

    @asynccontextmanager
    async def filled(self) -> AsyncIterator[None]:
        """Connect, and write what the cases read."""
        async with (
            raftstate.connect_async(self._cluster.url, timeout=PATIENT_S) as self._store,
            grpc.aio.insecure_channel(self._endpoint) as self._channel,
        ):
            status, grpc_door = await self._status(), GrpcDoor(self._endpoint)
            json_port = int(self._cluster.etcd_json_endpoints[self._at].rpartition(":")[2])
            self.doors = [grpc_door, TcpDoor(status.stream_port, status.stream_token), JsonDoor(json_port)]
            try:
                await self._fill()
                async with self._making_small_calls():
                    yield
            finally:
                await grpc_door.close()

    async def _fill(self) -> None:
        store = self._store
        self._revision = (await store.put("small", b"")).revision
        for key in (cases.LARGE, cases.PAIR + b"1", cases.PAIR + b"2", cases.ELECTION + b"/1"):
            await store.put(key, self._value)
        await store.delete(cases.PAIR, prefix=True)
        grant = lease_pb2_grpc.LeaseStub(self._channel).Grant
        for first in range(1, cases.LEASES, 500):
            requests = [
                lease_pb2.LeaseGrantRequest(id=id, ttl_ms=86_400_000) for id in range(first, first + 500)
            ]
            await asyncio.gather(*(grant(request, timeout=PATIENT_S) for request in requests))
        keys = [b"leased/%0473d" % number for number in range(cases.LEASE_KEYS)]
        await asyncio.gather(*(store.put(key, b"", lease=cases.LEASE) for key in keys))
        self._answered = await self._new_session()
        storing = next(case for case in cases.CASES if case.uses == "sessions")
        assert (
            await self.doors[0].call(storing, Caller(0, self._answered, 0, 0), PATIENT_S, reads=True)
            == ANSWERED
        )

    async def _new_session(self) -> int:
        register = session_pb2_grpc.SessionStub(self._channel).Register
        session = (
            await register(session_pb2.RegisterRequest(nonce=1, ttl_ms=86_400_000), timeout=PATIENT_S)
        ).session
        return session.index

    async def _status(self) -> cluster_pb2.StatusResponse:
        return await cluster_pb2_grpc.ClusterStub(self._channel).Status(
            cluster_pb2.StatusRequest(), timeout=PATIENT_S
        )

    async def _callers(self, case: Case, count: int) -> list[Caller]:
        sessions = [0] * count
        if case.uses == "sessions":
            sessions = await asyncio.gather(*(self._new_session() for _ in range(count)))
        callers = [Caller(at, sessions[at], self._answered, self._revision) for at in range(count)]
        for key in {caller.spare for caller in callers if case.uses == "spare"}:
            if not (found := await self._store.get(key)) or not found.value:
                await self._store.put(key, self._value)
        return callers

    async def run(
        self, chosen: Sequence[Case], doors, count: int, seconds: float, *, reads: bool = True
    ) -> Round:
        """Make `count` calls of each case through each of these doors that takes it, all at once."""
        pairs = [(case, door) for case in chosen for door in doors if door.takes(case)]
        [(case, door), *others] = pairs
        done = Round("all together" if others else f"{case.name}, {door.name}")
        term = (await self._status()).header.term
        if case.answer_bytes and not others:
            [caller] = await self._callers(case, 1)
            done.lone = await door.call(case, caller, PATIENT_S, reads=True)
        calls = [(case, door, caller) for case, door in pairs for caller in await self._callers(case, count)]
        await self._small_results()
        calling = (door.call(case, each, seconds, reads=reads) for case, door, each in calls)
        done.outcomes.update(await asyncio.gather(*calling))
        assert not self._cluster.deaths(), self._peaks.take()
        await self._store.put("small", b"")  # it waits for the writes whose callers have gone
        done.small_s, done.small_errors = await self._small_results()
        done.peaks_mb, done.elections = self._peaks.take(), (await self._status()).header.term - term
        return done

    @asynccontextmanager
    async def _making_small_calls(self) -> AsyncIterator[None]:
        command = sys.executable, "-m", "tests.system.memory.small_calls", self._endpoint
        self._small = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, cwd=ROOT)
        try:
            yield
        finally:
            self._small.kill()
            await self._small.communicate()

    async def _small_results(self) -> list:
        self._small.stdin.write(b"\n")
        return json.loads(await self._small.stdout.readline())


def restart_all(cluster: LocalCluster, peaks: Peaks) -> Round:
    """Kill and restart all nodes, and wait until each shows a new write."""
    for node in cluster.nodes:
        cluster.kill(node.name)
    for node in cluster.nodes:
        cluster.restart(node.name, timeout_s=PATIENT_S)
    with raftstate.connect(cluster.url, timeout=PATIENT_S) as store:
        revision, deadline_s = store.put("restarted", b"").revision, time.monotonic() + PATIENT_S
        while min(node.revision for node in store.status()) < revision:
            assert time.monotonic() < deadline_s, store.status()
            time.sleep(0.1)
        assert len(store.get(cases.LARGE).value) == cases.VALUE_BYTES
    return Round("restart", peaks_mb=peaks.take())


@contextmanager
def watched_cluster(folder: Path, nodes: int, memory_mib: int) -> Iterator[tuple[LocalCluster, Peaks, int]]:
    """Start a cluster with this `client_memory_bytes`. Also return the bound of a node's memory, in MB."""
    serve = [
        "env",
        f"RAFTSTATE_CLIENT_MEMORY_BYTES={memory_mib << 20}",
        sys.executable,
        "-m",
        "raftstate",
        "serve",
    ]
    bound_mb = (memory_mib << 20) // 10**6 + BEYOND_MB
    with LocalCluster(folder, nodes=nodes, port=0, command=serve, etcd="json") as cluster:
        peaks = Peaks(cluster, bound_mb)
        with peaks.watching():
            yield cluster, peaks, bound_mb
