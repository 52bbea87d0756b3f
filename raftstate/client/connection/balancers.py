"""Finds out which of the user's addresses are load balancers, and leaves a bad node behind one.

A balancer chooses a node for each connection, or for each call. So a status may come from another node than
the one that serves a stream, and only a new connection with new streams is sure to get a new choice.

Each answer names its node. An address is a balancer once two members have answered there. Before that, it may
be one, unless it is a member's own, or the client has reached every member without a balancer.

A new connection costs a node far more than a call. So they get rarer while the trouble lasts.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable

from raftstate.client.connection.backoff import BACKOFF_S_MAX, OUTAGE_FRACTION, jitter
from raftstate.client.connection.errors import RpcFailure, TooLargeFailure
from raftstate.client.connection.methods import PUT
from raftstate.client.connection.status_calls import ANSWER_S_MAX
from raftstate.client.connection.transport import Reconnecting, Transport, reconnect
from raftstate.pb.v1 import cluster_pb2, kv_pb2

SILENT_S = 1.0
"""How long a node behind a balancer may at first be silent, or know no leader. An election takes less."""
_PAUSE_S_MAX = 3.0
"""The longest pause between two new connections."""
_CALM_S = 2.0
"""The trouble is over if no connection was wanted for this long after a pause."""
_LIMIT_BYTES_MIN = 16 << 10
"""No proxy is suspected of refusing less than this."""


class Balancers:
    """`addresses`: those of the user's that could be balancers. `on_leave`: is called with one of them."""

    def __init__(
        self, addresses: tuple[str, ...], transport: Transport, on_leave: Callable[[str], None]
    ) -> None:
        self._on_leave = on_leave
        self._addresses = addresses if isinstance(transport, Reconnecting) else ()
        self._transport = transport
        self._members: dict[int, str] = {}
        self._answered: defaultdict[str, set[int]] = defaultdict(set)
        """The ids of the nodes that have answered at each address."""
        self._passed_bytes: dict[str, int] = {}
        self._left_at: dict[str, float] = {}
        self._refreshed_at: dict[str, float] = {}
        self._paused_until: dict[str, float] = {}
        self._first_left_at = math.inf
        self._trouble_since = 0.0
        self._searches = 0
        self.are_known = False
        """Whether one of the addresses is a balancer."""
        self.are_possible = False
        """Whether one of them may be a balancer."""
        self._conclude()

    def note_answer(self, address: str, node_id: int) -> None:
        """Record which node has answered."""
        if node_id not in self._answered[address]:
            self._answered[address].add(node_id)
            self._conclude()

    def note_members(self, members: Iterable[cluster_pb2.Member]) -> None:
        """Record the members' own addresses."""
        known, self._members = self._members, {member.id: member.client_address for member in members}
        for node_id, address in known.items() - self._members.items():  # another node may take its address
            self._answered.get(address, set()).discard(node_id)
        self._conclude()

    def drop_address(self, address: str) -> None:
        """Forget the address of a former member. It was never a balancer's."""
        self._answered.pop(address, None)
        self._passed_bytes.pop(address, None)
        self._refreshed_at.pop(address, None)
        self._on_leave(address)

    def _conclude(self) -> None:
        self.are_known = any(map(self.is_balancer, self._addresses))
        self.are_possible = any(map(self.may_be_balancer, self._addresses))

    def is_balancer(self, address: str) -> bool:
        """Return whether several members have answered at an address."""
        answered = self._answered.get(address, set())
        return len(answered) > 1 and address in self._addresses and len(answered & self._members.keys()) > 1

    def may_be_balancer(self, address: str) -> bool:
        """Return whether a new connection to an address may reach a node that is out of reach otherwise."""
        if address not in self._addresses:
            return False
        if not self._members:
            return len(self._addresses) == 1
        unreached = set(self._members).difference(*self._answered.values())
        is_likely = bool(unreached) or self.are_known
        return self.is_balancer(address) or (address not in self._members.values() and is_likely)

    def leave(self, address: str, began_at: float = math.inf) -> bool:
        """Give later calls the chance of another node. Return False if that is useless, or not due.

        `began_at`: when the failed call began, by the loop's clock. An older connection is no reason to leave
        the present one.
        """
        now = asyncio.get_running_loop().time()
        due = self._paused_until.get(address, -math.inf)
        if now < due or began_at < self._left_at.get(address, -math.inf) or not self.may_be_balancer(address):
            return False
        if now > due + _CALM_S:
            self._trouble_since = now
        trouble_s = now - self._trouble_since
        self._left_at[address] = now
        self._first_left_at = min(now, self._first_left_at)
        self._paused_until[address] = now + jitter(
            min(_PAUSE_S_MAX, BACKOFF_S_MAX + OUTAGE_FRACTION * trouble_s)
        )
        # Before the first answer, the node may be busy with the handshakes of a crowd. Don't add one.
        if self._members or now > self._first_left_at + ANSWER_S_MAX:
            reconnect(self._transport, address)
        self._on_leave(address)
        return True

    def refresh(self, address: str, tried_at: float) -> None:
        """Give later calls a connection that is newer than `tried_at`, of the loop's clock. So callers that
        are in trouble together share one.
        """
        if self._refreshed_at.get(address, -math.inf) <= tried_at:
            self._refreshed_at[address] = asyncio.get_running_loop().time()
            reconnect(self._transport, address)

    def should_skip_turn(self, address: str) -> bool:
        """Return whether to make one more call, after a failure and a search that has found this address.

        If a balancer takes two nodes in turns, each search may get the good one, and each attempt the bad
        one. So every third search shifts the turns.
        """
        self._searches += 1
        return self._searches % 3 == 0 and self.may_be_balancer(address)

    async def refuses_size(self, address: str, size_bytes: int) -> bool:
        """Return whether a proxy at an address refuses requests of this size.

        It resets a stream without giving a reason, but it answers a single call. This one is a put without a
        key, which no node applies.
        """
        if size_bytes > self._passed_bytes.get(address, _LIMIT_BYTES_MIN):
            try:
                await self._transport.unary(
                    address, PUT, kv_pb2.PutRequest(value=bytes(size_bytes)), SILENT_S
                )
            except RpcFailure as failure:
                if failure.error is not None:
                    self._passed_bytes[address] = size_bytes
                return isinstance(failure, TooLargeFailure)
        return False
