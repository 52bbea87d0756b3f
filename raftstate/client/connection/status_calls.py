"""Makes the status calls with which a client looks for a leader, and reads their answers.

A client has at most one such call open at each node. If a node is slow, the client stops waiting, but the
call stays open, and the next search joins it. So a slow node gets fewer calls, and its late answer counts.

A node that knows no leader holds the next call until it knows one. So an election costs a node two calls for
each client, however often the clients look.

Behind a load balancer, another call may reach a better node (`ask_again`). The first answer then counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from raftstate._util.tasks import Tasks, mark_error_seen
from raftstate.client.connection.backoff import Latency
from raftstate.client.connection.discovery import MOMENT_S
from raftstate.client.connection.errors import RpcFailure
from raftstate.pb.v1 import cluster_pb2

ANSWER_S_MAX = 4.0
"""How long a call stays open."""
OVERLOADED_S_MAX = 16.0
"""That time doubles up to this while calls time out. An overloaded node would answer each one too late."""
HOLD_MS = 3_000
"""How long a node may hold a call, besides that."""

_SILENT_MS_MAX = 200
"""If a follower has not heard from the leader for over two heartbeats, it is no use for forwarding."""
_ELECTION_S = 1.2
"""An election is over when a node has heard no leader for this long."""
_ELECTION_HEARTBEATS = 15
"""The same limit in heartbeats. The longer one applies."""

Status = cluster_pb2.StatusResponse
Ask = Callable[[str, float, int], Awaitable[Status]]
"""Takes an address, a timeout in seconds and `StatusRequest.wait_for_leader_ms`. Raises `RpcFailure`."""


class StatusCalls:
    """The open calls of one client.

    Args:
        ask: makes one call.
        leader: returns the address that the client writes to, if it has one.
        latency: learns how long the calls take.
        keeps_open: whether calls outlast their callers. Other engines than a cluster need the timeout of a
            call to notice a dead connection.
    """

    def __init__(
        self, ask: Ask, leader: Callable[[], str | None], latency: Latency, *, keeps_open: bool
    ) -> None:
        self._ask = ask
        self._leader = leader
        self._latency = latency
        self._keeps_open = keeps_open
        self._open: dict[str, asyncio.Task[Status | None]] = {}
        self._open_s = ANSWER_S_MAX
        self._earlier: dict[asyncio.Task[Status | None], str] = {}
        """Open calls that no longer keep the client from making another one, with their addresses."""
        self._leaderless: dict[str, Status] = {}
        """The last answers of the nodes that will hold a call."""

    async def status(self, address: str, wait_s: float) -> Status | None:
        """Return a node's status; None: it has given none within this time."""
        if not self._keeps_open:
            return await self._call(address, wait_s)
        call = self._open.get(address)
        if call is None or call.done():
            call = asyncio.create_task(self._call(address, self._open_s), name="raftstate-status")
            call.add_done_callback(mark_error_seen)
            self._open[address] = call
        # While a node holds the call, its last answer is still true.
        last = self._leaderless.get(address)
        calls = [
            call,
            *(each for each in self._earlier if self._earlier[each] == address and not each.done()),
        ]
        wait = partial(asyncio.wait, calls, return_when=asyncio.FIRST_COMPLETED)
        done, _ = await wait(timeout=wait_s if last is None else MOMENT_S)
        if last is None and not done:  # other nodes may have shown meanwhile that all are slow
            await wait(timeout=self._latency.extend(wait_s) - wait_s)
        return next((each.result() for each in calls if each.done() and not each.cancelled()), last)

    def is_silent(self, address: str) -> bool:
        """Return whether a node still owes an earlier search its answer."""
        return address in self._open and not self._open[address].done() and address not in self._leaderless

    def ask_again(self, address: str) -> None:
        """Let the next search make a new call, even if one is open."""
        self._leaderless.pop(address, None)
        call = self._open.pop(address, None)
        if call is not None:
            self._earlier[call] = address
            call.add_done_callback(self._earlier.pop)

    async def close(self) -> None:
        """End the open calls."""
        await Tasks(call for call in (*self._open.values(), *self._earlier) if not call.done()).stop()

    async def _call(self, address: str, timeout_s: float) -> Status | None:
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        hold_ms = HOLD_MS if address in self._leaderless else 0
        try:
            reply = await self._ask(address, timeout_s + hold_ms / 1_000, hold_ms)
        except RpcFailure:
            if loop.time() > asked_at + timeout_s / 2:  # a node gives up before the caller's deadline
                self._open_s = min(OVERLOADED_S_MAX, 2 * timeout_s)
            return None
        finally:
            self._leaderless.pop(address, None)
        self._open_s = ANSWER_S_MAX
        # If the client has found another leader meanwhile, only this node was slow.
        if self._keeps_open and not hold_ms and self._leader() in (None, address):
            self._latency.note(asked_at, loop.time())
        if self._keeps_open and reply.can_wait_for_leader and not reply.leader_id:
            self._leaderless[address] = reply
        return reply


def hears_leader(reply: Status) -> bool:
    """Return whether a node can forward writes to the leader."""
    silent_ms_max = max(_SILENT_MS_MAX, 2.5 * reply.heartbeat_ms)
    return bool(leader_address(reply)) and reply.leader_silent_ms <= silent_ms_max


def election_left_s(reply: Status) -> float:
    """Return how much longer an election could explain that a node hears no leader."""
    election_s = max(_ELECTION_S, _ELECTION_HEARTBEATS * reply.heartbeat_ms / 1_000)
    return 0.0 if hears_leader(reply) else election_s - reply.leader_silent_ms / 1_000


def leader_address(reply: Status) -> str:
    """Return the client address of the leader that a node names, or an empty string."""
    for member in reply.members:
        if member.id == reply.leader_id:
            return str(member.client_address)
    return ""


def describe_role(reply: Status, seen_term: int) -> str:
    """Describe a node for error messages. `seen_term`: the highest term that the client has seen."""
    if reply.role == cluster_pb2.ROLE_LEADER:
        role = "leads"
    elif reply.leader_id:
        role = f"follows {leader_address(reply) or 'a leader without address'}"
    else:
        role = "knows no leader"
    text = f"{role}, term {reply.header.term}"
    if reply.header.term < seen_term:
        text += (
            f"; this client has seen term {seen_term}, so the node was cut off, or started without"
            " its disk. If it lost its disk, connect again"
        )
    return text
