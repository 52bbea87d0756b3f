"""Compares this machine's clock with that of the store's nodes, for clients that use models.

A client's first request for a model waits for a comparison. Later comparisons run in the background: once a
minute, after a jump of this machine's clock, and after a change of leader. Before a write is refused for a
wrong clock, it waits for a new comparison, because the last one may be outdated, as after a pause of a
virtual machine.

A round is one comparison: it asks all nodes at once. `protocol.clocks` keeps the results.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections import Counter
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, Literal, NamedTuple

from raftstate._util.logs import hiding_logger
from raftstate.client.connection.backoff import backoff_s
from raftstate.client.connection.balancers import SILENT_S
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.errors import RpcFailure, is_retryable
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.transport import Transport
from raftstate.client.txn import TxnCommand
from raftstate.errors import RaftstateError
from raftstate.pb.v1 import cluster_pb2
from raftstate.protocol.clocks import (
    APART_S,
    Clocks,
    Sample,
    boot_s,
    booted_at_s,
    describe,
    sets_no_deadline,
)
from raftstate.protocol.operations import Delete, Put

log = hiding_logger("raftstate.client")

_STATUS_S = 2.0
"""How long a node may take to tell its time."""
_OTHERS_S = 0.5
"""How long a call waits for a majority, if the nodes that have answered agree with this machine. The others
may be out of reach from here for ever.
"""

is_of_model = re.compile(rb"\x07(?!keys\x00|together\x00)[a-z -]+\x00").match
"""Matches the keys of models and frameworks. It leaves out the rows of encryption keys and of `together`,
because programs that use only plain keys need those, too.
"""

Spawn = Callable[[Coroutine[Any, Any, Any], str], asyncio.Task[Any]]


class _Answer(NamedTuple):
    """`members`: how many nodes its status names. `is_far`: its clock is far from this machine's."""

    node_id: int
    members: int
    is_far: bool


def model_changes(operation: object) -> list[Put | Delete]:
    """Return the puts and deletes of a write that concern the keys of models."""
    parts = operation.success + operation.failure if isinstance(operation, TxnCommand) else (operation,)
    return [each for each in parts if isinstance(each, Put | Delete) and is_of_model(each.key)]


def may_hold_time(operation: object) -> bool:
    """Return whether a write is refused while the clocks are over the limit.

    Deletes store no time, and a logout must work in any case. The models delete an expired object only if it
    has expired by both clocks.
    """
    return not sets_no_deadline.get() and Put in map(type, model_changes(operation))


def conclude(clocks: Clocks) -> None:
    """End a comparison, and log its result if that is news."""
    clocks.note_compared()
    was_apart = clocks.has_warned
    clocks.has_warned = bool(clocks.apart_ms)
    if clocks.has_warned and not was_apart:
        effect = (
            "Its models' writes are refused"
            if clocks.is_over_limit
            else "Data are kept as long as either clock says, but timers and schedules go by this machine's"
        )
        log.warning("%s. %s. Set the wrong clock right", describe(clocks.offset_s), effect)
    elif was_apart and not clocks.has_warned:
        log.info("this machine's clock agrees with the store's again")


def _majority_agrees(is_far: dict[int, bool], members: int) -> bool:
    """Return whether more than half of the members have given the same verdict."""
    most_votes = max(Counter(is_far.values()).values(), default=0)
    return 2 * most_votes > members


class ClockCheck:
    """The comparisons of one event loop. `spawn`: runs a task until the client is closed."""

    def __init__(self, clocks: Clocks, tracker: LeaderTracker, transport: Transport, spawn: Spawn) -> None:
        self._clocks = clocks
        self._tracker = tracker
        self._transport = transport
        self._spawn = spawn
        self._round: asyncio.Task[bool] | None = None
        self._term = 0
        """The newest term that was known after the last round."""
        self._next_round_s = 0.0
        """While the store is out of reach, background rounds pause until this time of the loop."""

    def refresh(self) -> None:
        """Compare the clocks in the background, if that is due."""
        is_due = self._clocks.is_stale or 0 < self._term < self._tracker.term
        if is_due and asyncio.get_running_loop().time() >= self._next_round_s:
            self._begin_round()

    async def compare(self, timeout_s: float) -> float:
        """Compare the clocks now, and return what is left of the timeout. Concurrent callers share a round.

        Raises the errors of `LeaderTracker.find`, if no node answers.
        """
        await asyncio.sleep(0)  # beginning thousands of calls blocks the loop, and that must not count
        loop = asyncio.get_running_loop()
        tracker = self._tracker
        began_s = loop.time()
        deadline = began_s + timeout_s
        for attempt in count():
            home = await tracker.find_home(deadline, timeout_s)
            asked_at = loop.time()
            comparing = self._begin_round()
            await asyncio.wait([comparing], timeout=deadline - loop.time())
            if comparing.done() and (comparing.cancelled() or comparing.result()):  # cancelled: it is closed
                break
            if loop.time() >= asked_at + SILENT_S:
                tracker.balancers.leave(home, asked_at)
            if loop.time() >= deadline:
                raise tracker.no_leader(timeout_s, "nothing was sent")
            await asyncio.sleep(min(backoff_s(attempt), deadline - loop.time()))
        return max(0.001, timeout_s - round(loop.time() - began_s, 1))

    def _begin_round(self) -> asyncio.Task[bool]:
        if self._round is None or self._round.done():
            self._round = self._spawn(self._ask_all(), "raftstate-clocks")
        return self._round

    async def _ask_all(self) -> bool:
        """Ask the nodes for their times, until most agree. Return False if none can be reached.

        Answers that arrive after this has returned still count. If a node gives an error that no retry can
        fix, this returns True: the waiting call then goes on, meets the same error, and reports it.
        """
        loop = asyncio.get_running_loop()
        is_far: dict[int, bool] = {}  # by node id: whether its clock is far from this machine's
        has_failed = False
        members = len(self._tracker.endpoints)  # a guess, until a node's status lists them
        first_answer_s = math.inf
        pending = {self._spawn(self._ask(each), "raftstate-clocks") for each in self._tracker.all_addresses}
        while pending and not _majority_agrees(is_far, members):
            all_are_near = bool(is_far) and not any(is_far.values())
            wait_s = first_answer_s + _OTHERS_S - loop.time() if all_are_near else None
            done, pending = await asyncio.wait(pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            for answer in (task.result() for task in done):
                if isinstance(answer, _Answer):
                    is_far[answer.node_id] = answer.is_far
                    members = answer.members or members
                    first_answer_s = min(first_answer_s, loop.time())
                elif answer == "failed":
                    has_failed = True
        if is_far:
            self._term = self._tracker.term
            conclude(self._clocks)
        else:
            self._next_round_s = loop.time() + _STATUS_S
        return bool(is_far) or has_failed

    async def _ask(self, address: str) -> _Answer | Literal["silent", "failed"]:
        """Note the time of one node. "failed": asking again won't help."""
        asked_s = boot_s()
        clocks = self._clocks
        try:
            reply = await self._transport.unary(address, STATUS, cluster_pb2.StatusRequest(), _STATUS_S)
        except RpcFailure as failure:
            self._tracker.note_failure(address, failure.text)
            return "silent" if failure.error is None or is_retryable(failure.error) else "failed"
        except RaftstateError:
            return "failed"
        if reply.header.cluster_id != self._tracker.cluster_id:
            return "failed"
        offset_s = 0.0
        node_id = reply.header.node_id
        is_etcd = not engine_of(self._tracker.endpoints).has("history")
        sample = Sample.of(reply.wall_clock_ms, asked_s, is_rough=is_etcd)
        if sample is not None:
            clocks.note(node_id, sample, [member.id for member in reply.members])
            offset_s = sample.offset_s(booted_at_s())
            if self._round is not None and self._round.done():  # a late answer may change the result
                conclude(clocks)
        return _Answer(node_id, len(reply.members), abs(offset_s) > min(APART_S, clocks.limit_s))
