"""Repeatedly asks each node for its role.

The verdict depends on what clients saw. Only the scenario `disks` also judges terms and alarms.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

import grpc
import grpc.aio
import msgspec

from raftstate.pb.v1 import cluster_pb2, cluster_pb2_grpc

PACE_S = 0.02
TIMEOUT_S = 10.0
"""A running node answers within this time even on a busy machine, and a paused one when it is resumed."""
LATE_NS = 200_000_000
"""A healthy node answers within milliseconds. If one usually takes half an election timeout, it may fail for
lack of processor time alone.
"""
KNOWN_NS = 500_000_000
"""How long a role is known for. If a node owes an answer for longer, it may be paused."""
RECENT = 200
"""How many answers `late` takes into account, at most."""
_RECONNECT = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.min_reconnect_backoff_ms", 5_000),  # this also limits the time to connect
)
SILENT = "silent"
"""The role of a node that does not answer."""


class Spell(msgspec.Struct):
    """A time during which a node reported the same role."""

    node: str
    role: str
    term: int
    from_ns: int
    to_ns: int


class Answer(NamedTuple):
    """The last answer of a node, and when it was asked."""

    asked_ns: int
    status: cluster_pb2.StatusResponse


class Observer:
    """Asks all nodes, at a share of the usual `rate`. `spells` has each node's roles in order of time."""

    def __init__(self, now_ns: Callable[[], int], rate: float = 1.0) -> None:
        self._pace_s = PACE_S / rate
        self._now_ns = now_ns
        self.spells: list[Spell] = []
        self.revision = 0
        """The highest one that a node has reported."""
        self._disk_alarms: list[tuple[str, int]] = []
        """Each answer with an alarm about a disk: the node, and when it was asked."""
        self._answers: dict[str, Answer] = {}
        """The nodes that answered the last question."""
        self._waits: deque[tuple[str, int, int]] = deque(maxlen=RECENT)
        """The latest answers: the node, when it answered, and how long that took, in nanoseconds."""
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def add(self, name: str, endpoint: str) -> None:
        """Start asking a node."""
        self._tasks[name] = asyncio.create_task(self._ask(name, endpoint))

    def remove(self, name: str) -> None:
        """Stop asking a node."""
        self._tasks.pop(name).cancel()
        self._answers.pop(name, None)

    async def stop(self) -> None:
        """Stop asking all nodes."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    @property
    def term(self) -> int:
        """The highest term that a node has reported."""
        return max((spell.term for spell in self.spells), default=0)

    def disk_alarms_ms(self, since_ns: int) -> dict[str, float]:
        """Return the nodes that have had an alarm about their disks since a moment, and after how long."""
        return {name: (at - since_ns) / 1e6 for name, at in reversed(self._disk_alarms) if at >= since_ns}

    def slow_disks(self) -> list[str]:
        """Return the nodes that call their disks slow now."""
        return sorted(name for name, answer in self._answers.items() if answer.status.disk == "slow")

    def is_voter(self, name: str) -> bool:
        """Return whether a node says that it has a vote."""
        members = self._answers[name].status.members if name in self._answers else ()
        return any(member.name == name and not member.learner for member in members)

    def leader(self) -> str | None:
        """Return the name of the leader of the newest term that any node claims to lead now."""
        leading = {
            name: answer.status.header.term
            for name, answer in self._answers.items()
            if answer.status.role == cluster_pb2.ROLE_LEADER
        }
        return max(leading, key=leading.__getitem__) if leading else None

    def all_since(self, at_ns: int) -> dict[str, cluster_pb2.StatusResponse]:
        """Return what the nodes answered to questions after a moment; empty: some have not answered yet."""
        told = {name: each.status for name, each in self._answers.items() if each.asked_ns >= at_ns}
        return told if told.keys() == self._tasks.keys() else {}

    def late(self, since_ns: int) -> list[str]:
        """Return the nodes that were usually late with their answers since a moment."""
        waits_ns: dict[str, list[int]] = {}
        for name, at_ns, took_ns in self._waits:
            if at_ns >= since_ns:
                waits_ns.setdefault(name, []).append(took_ns)
        return sorted(name for name, each in waits_ns.items() if median(each) > LATE_NS)

    def heard(self, name: str, asked_ns: int, status: cluster_pb2.StatusResponse | None) -> None:
        """Record the answer to a question; None: the node did not answer."""
        now_ns = self._now_ns()
        took_ns = now_ns - asked_ns
        if status is not None or took_ns > LATE_NS:  # otherwise its port is closed
            self._waits.append((name, now_ns, took_ns))
        latest = next((spell for spell in reversed(self.spells) if spell.node == name), None)
        if status is None:
            self._answers.pop(name, None)
            role, term = SILENT, latest.term if latest else 0
        else:
            self._answers[name] = Answer(asked_ns, status)
            role = cluster_pb2.Role.Name(status.role).removeprefix("ROLE_").lower()
            term = status.header.term
            self.revision = max(self.revision, status.header.revision)
            if any("disk" in alarm for alarm in status.alarms):
                self._disk_alarms.append((name, asked_ns))
        if latest is None or (latest.role, latest.term) != (role, term) or now_ns - latest.to_ns > KNOWN_NS:
            latest = Spell(name, role, term, max(asked_ns, now_ns - KNOWN_NS), now_ns)
            self.spells.append(latest)
        latest.to_ns = now_ns

    async def _ask(self, name: str, endpoint: str) -> None:
        async with grpc.aio.insecure_channel(endpoint, options=_RECONNECT) as channel:
            stub = cluster_pb2_grpc.ClusterStub(channel)
            while True:
                asked_ns = self._now_ns()
                try:
                    status = await stub.Status(cluster_pb2.StatusRequest(), timeout=TIMEOUT_S)
                except grpc.aio.AioRpcError:
                    status = None
                self.heard(name, asked_ns, status)
                await asyncio.sleep(self._pace_s)
