"""Compares this machine's clock with that of the store's nodes, for clients that use models.

A client's first request for a model waits for that. Later comparisons run in the background: once a minute,
after a jump of this machine's clock, and after a change of leader. A write waits again only before it is
refused, because the last comparison may be outdated, as after a pause of a virtual machine.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine, Sequence
from itertools import count
from typing import Any

from raftstate._util.logs import hiding_logger
from raftstate.client.connection.discovery import MOMENT_S
from raftstate.client.connection.errors import RpcFailure, is_retryable
from raftstate.client.connection.leader import LeaderTracker, backoff_s
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.transport import Transport
from raftstate.client.txn import TxnCommand
from raftstate.errors import RaftstateError
from raftstate.pb.v1 import cluster_pb2
from raftstate.protocol.clocks import (
    APART_S,
    OFFSET_VARIABLE,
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

is_of_model = re.compile(rb"\x07(?!keys\x00|together\x00)[a-z -]+\x00").match
"""Matches the keys of models and frameworks. Plain keys need the two kinds of rows that it leaves out."""

Spawn = Callable[[Coroutine[Any, Any, bool], str], asyncio.Task[bool]]


def model_changes(operation: object) -> list[Put | Delete]:
    """Return the puts and deletes of a write that concern the keys of models."""
    parts = operation.success + operation.failure if isinstance(operation, TxnCommand) else (operation,)
    return [each for each in parts if isinstance(each, Put | Delete) and is_of_model(each.key)]


def may_hold_time(operation: object) -> bool:
    """Return whether a write is refused while the clocks are over the limit.

    Deletes store no time, and a logout must work in any case. The models only delete a thing for its age if
    both clocks say so.
    """
    return not sets_no_deadline.get() and Put in map(type, model_changes(operation))


def note_samples(clocks: Clocks, samples: Sequence[Sample]) -> None:
    """Take the result of a comparison, and log it if that is news."""
    clocks.note(samples)
    was_apart, clocks.has_warned = clocks.has_warned, bool(clocks.apart_ms)
    if clocks.has_warned and not was_apart:
        log.warning(
            "%s. Data are kept as long as either clock says, but timers and schedules go by this machine's."
            " Set the wrong clock right. With %s=300, a program like this writes nothing",
            describe(clocks.offset_s),
            OFFSET_VARIABLE,
        )
    elif was_apart and not clocks.has_warned:
        log.info("this machine's clock agrees with the store's again")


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
        loop, tracker = asyncio.get_running_loop(), self._tracker
        began_s = loop.time()
        deadline = began_s + timeout_s
        for attempt in count():
            await tracker.find_home(deadline, timeout_s)
            comparing = self._begin_round()
            await asyncio.wait([comparing], timeout=deadline - loop.time())
            if comparing.done() and (comparing.cancelled() or comparing.result()):  # cancelled: it is closed
                break
            if loop.time() >= deadline:
                raise tracker.no_leader(timeout_s, "nothing was sent")
            await asyncio.sleep(min(backoff_s(attempt), deadline - loop.time()))
        return max(0.001, timeout_s - round(loop.time() - began_s, 1))

    def _begin_round(self) -> asyncio.Task[bool]:
        if self._round is None or self._round.done():
            self._round = self._spawn(self._ask_all(), "raftstate-clocks")
        return self._round

    async def _ask_all(self) -> bool:
        """Ask the nodes for their times. Return False if none can be reached."""
        samples: dict[int, Sample] = {}
        nodes, is_reached = len(self._tracker.endpoints), False
        near_s = min(APART_S, self._clocks.limit_s)
        pending = {asyncio.create_task(self._ask(each)) for each in self._tracker.all_addresses}
        try:
            while pending:
                far = sum(abs(each.offset_s(booted_at_s())) > near_s for each in samples.values())
                if 2 * max(far, len(samples) - far) > nodes:
                    break
                # Members may be out of reach from here. They only hold a client up if a clock looks wrong.
                wait_s = MOMENT_S if is_reached and not far else None
                done, pending = await asyncio.wait(pending, timeout=wait_s, return_when="FIRST_COMPLETED")
                if not done:
                    break
                for reply, sample in filter(None, (task.result() for task in done)):
                    nodes, is_reached = len(reply.members) or nodes, True
                    if sample is not None:
                        samples[reply.header.node_id] = sample
        finally:
            for task in pending:
                task.cancel()
        if is_reached:
            self._term = self._tracker.term
            note_samples(self._clocks, [*samples.values()])
        else:
            self._next_round_s = asyncio.get_running_loop().time() + _STATUS_S
        return is_reached

    async def _ask(self, address: str) -> tuple[cluster_pb2.StatusResponse, Sample | None] | None:
        """Return a node's status and its time; None: try again later. A final error gives an empty status,
        so that the waiting call goes on, and reports that error itself.
        """
        asked_s, refused = boot_s(), (cluster_pb2.StatusResponse(), None)
        try:
            reply = await self._transport.unary(address, STATUS, cluster_pb2.StatusRequest(), _STATUS_S)
        except RpcFailure as failure:
            self._tracker.note_failure(address, failure.text)
            return None if failure.error is None or is_retryable(failure.error) else refused
        except RaftstateError:
            return refused
        if reply.header.cluster_id != self._tracker.cluster_id:
            return refused
        return reply, Sample.of(reply.wall_clock_ms, asked_s)
