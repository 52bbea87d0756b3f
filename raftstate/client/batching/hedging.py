"""Sends further copies of a short lease's late renewal, if the client may be behind a load balancer.

A balancer can choose the same frozen node several times in a row, and a lease of a few seconds has no time to
try one connection after the other. So the copies overlap, each on a new connection, and the first answer
counts. A client's leases share those connections. Copies need no session, because a renewal may run twice.

The balancer itself may be frozen, so the copies take the client's addresses in turns.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftstate.client.batching.ledger import Write
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.methods import RENEW
from raftstate.client.connection.transport import Transport
from raftstate.errors import RaftstateError
from raftstate.pb.v1 import lease_pb2
from raftstate.protocol.operations import Granted

SHORT_TTL_S_MAX = 5.0
"""Only leases with at most this TTL get copies. A longer one has time to wait for its stream, and copies from
a whole fleet would only add to an outage.
"""
FIRST_FRACTION = 0.25
"""The first copy leaves after this fraction of the renewal's timeout."""
PAUSE_FRACTION = 0.075
"""Further copies leave at intervals of this fraction, so there are ten at most. After slow answers, both
waits are longer.
"""


async def hedge(transport: Transport, tracker: LeaderTracker, write: Write, lease_id: int) -> str | None:
    """Send copies of a renewal until it has an outcome.

    Args:
        write: the renewal. The first copy that succeeds resolves it.
        lease_id: the lease that it renews.

    Returns:
        The address whose answer to a copy resolved the write; None: no copy did.
    """
    loop = asyncio.get_running_loop()
    request = lease_pb2.LeaseRenewRequest(id=lease_id, context={"cluster_id": tracker.cluster_id})

    async def send_copy(address: str) -> str | None:
        """Return the address if its answer resolves the write."""
        with suppress(RpcFailure, RaftstateError):  # the write itself reports a lasting problem
            began_s = loop.time()
            seen_index = tracker.applied_index
            reply = await transport.unary(address, RENEW, request, write.deadline - began_s)
            tracker.observe(address, reply.header, seen_index=seen_index)
            tracker.latency.note(began_s, loop.time())
            if not write.future.done():
                write.resolve(Granted(reply.id, reply.ttl_ms))
                return address
        return None

    copies: list[asyncio.Task[str | None]] = []
    async with asyncio.TaskGroup() as group:
        wait_fraction = FIRST_FRACTION
        last_sent_s = loop.time()
        while not write.future.done():
            wait_s = tracker.latency.extend(wait_fraction * write.timeout_s)
            done, _ = await asyncio.wait([write.future], timeout=wait_s)
            wait_fraction = PAUSE_FRACTION
            current_address = tracker.choice.node or tracker.choice.home
            is_pending = not done and loop.time() < write.deadline
            if is_pending and tracker.balancers.may_be_balancer(current_address):
                addresses = [current_address, *tracker.choice.after(current_address, tracker.endpoints)]
                address = addresses[len(copies) % len(addresses)]
                tracker.balancers.refresh(address, last_sent_s)
                last_sent_s = loop.time()
                copies.append(group.create_task(send_copy(address)))
        for copy in copies:
            copy.cancel()

    for copy in copies:
        if not copy.cancelled() and copy.result():
            return copy.result()
    return None
