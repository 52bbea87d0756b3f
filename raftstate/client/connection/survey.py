"""Collects the status of all nodes for operators, also if only a balancer or a forwarded port is in reach."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from raftstate._util.tasks import cancel_all
from raftstate.client.connection.discovery import MOMENT_S
from raftstate.client.connection.errors import RpcFailure, StatusCode, TlsFailure
from raftstate.client.connection.known_nodes import other_cluster_text
from raftstate.client.connection.leader import LeaderTracker
from raftstate.client.connection.status_calls import Status
from raftstate.client.connection.transport import Transport, reconnect
from raftstate.errors import FailedPreconditionError
from raftstate.protocol.results import node_status
from raftstate.protocol.types import NodeStatus

ATTEMPTS = 8
"""A balancer hardly ever gives the same one of three nodes this many times in a row."""
DIRECT_S = 0.5
"""After this long, a member's status is passed on by another node. A firewall may never answer."""


class Survey:
    """`timeout_s`: for each answer."""

    def __init__(self, tracker: LeaderTracker, transport: Transport, timeout_s: float) -> None:
        self._tracker = tracker
        self._transport = transport
        self._timeout_s = timeout_s

    async def ask(self, addresses: Iterable[str], *, retries: bool = False) -> list[NodeStatus]:
        """Ask several addresses at once. `retries`: try to get past a bad node behind a balancer."""
        return list(await asyncio.gather(*(self._ask(each, self._timeout_s, retries) for each in addresses)))

    async def ask_others(self, found: Sequence[NodeStatus]) -> list[NodeStatus]:
        """Return an item for each member that these answers only name."""
        nodes_up = [node for node in found if not node.error]
        asked = {node.endpoint for node in found}
        answered = {node.node_id for node in nodes_up}
        others = {
            member.client_address: member.id
            for node in nodes_up
            for member in node.members
            if member.client_address and member.client_address not in asked and member.id not in answered
        }
        calls = {each: asyncio.create_task(self._ask(each, self._timeout_s)) for each in sorted(others)}
        passed_on: dict[int, NodeStatus] = {}

        def has_answered(address: str) -> bool:
            if not calls[address].done():
                return False
            node = calls[address].result()
            return (node.cluster_id, node.node_id) == (nodes_up[0].cluster_id, others[address])

        async def status_at(address: str) -> NodeStatus:
            if others[address] in passed_on and not has_answered(address):
                return replace(passed_on[others[address]], endpoint=address)
            return _flag_other_cluster(await calls[address], nodes_up[0].cluster_id)

        try:
            # If as many addresses have failed, they are probably other names of these members.
            if len(others) > len(found) - len(nodes_up):
                await asyncio.wait(calls.values(), timeout=DIRECT_S)
                if not all(map(has_answered, calls)):
                    reached = [calls[each].result() for each in filter(has_answered, calls)]
                    passed_on = await self._ask_through([*nodes_up, *reached])
            return [await status_at(address) for address in calls]
        finally:
            await cancel_all(calls.values())

    async def direct(self, node: NodeStatus, what: str) -> NodeStatus:
        """Return a node's status with an endpoint that leads only to that node.

        Raises `FailedPreconditionError` if there is none. `what`: the action that needs it.
        """
        own = own_address(node)
        if not self._tracker.is_cluster or (node.endpoint == own and not node.via):
            return node
        if not node.via and await self._is_one_node(node):
            return node
        there = await self._ask(own, self._timeout_s)
        if (there.cluster_id, there.node_id) == (node.cluster_id, node.node_id):
            return there
        raise FailedPreconditionError(
            f"{what} needs the nodes' own addresses, but {node.name} answers only through"
            f" {node.via or node.endpoint}, and not at {own}. Run it where the nodes are in reach, or name an"
            " address for each node in the URL"
        )

    async def _is_one_node(self, node: NodeStatus) -> bool:
        for _ in range(ATTEMPTS if len(node.members) > 1 else 0):
            reconnect(self._transport, node.endpoint)
            if (await self._ask(node.endpoint, self._timeout_s)).node_id != node.node_id:
                return False
        return True

    async def _ask(self, address: str, timeout_s: float, retries: bool = False) -> NodeStatus:
        try:
            asking = self._ask_good_node(address) if retries else self._tracker.ask(address, timeout_s)
            return node_status(address, await asking)
        except RpcFailure as failure:
            return NodeStatus(endpoint=address, error=failure.text)

    async def _ask_through(self, nodes_up: Sequence[NodeStatus]) -> dict[int, NodeStatus]:
        """Let a node ask its peers, if something stands between it and this client. Return them by id."""
        indirect = [node for node in nodes_up if node.endpoint != own_address(node)]
        if not indirect:
            return {}
        first = max(indirect, key=lambda node: node.leader_id > 0)
        via = first.endpoint
        nodes = []
        with suppress(RpcFailure):  # the caller then reports the others as not reached
            reply = await self._ask_good_node(via, with_peers=True)
            nodes = [node_status(via, each) for each in (reply, *reply.peers)]
        # That node may be cut off from the leader. Try to meet the leader, because it tells whom it hears.
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                for _ in range(ATTEMPTS):
                    if first.leader_id in (0, *(node.node_id for node in (*nodes_up, *nodes))):
                        break
                    reconnect(self._transport, via)
                    nodes.append(await self._ask(via, self._timeout_s))
        return {node.node_id: replace(node, via=via) for node in nodes if node.cluster_id == first.cluster_id}

    async def _ask_good_node(self, address: str, *, with_peers: bool = False) -> Status:
        """Ask again if the node is dead, silent or has no leader. Raises `RpcFailure` if none has answered.

        The call to a silent node stays open, because it may only be slow.
        """
        loop = asyncio.get_running_loop()
        total_s = self._timeout_s * (2 if with_peers else 1)
        silent_s = total_s / 3 if self._tracker.balancers.may_be_balancer(address) else None
        deadline = loop.time() + total_s
        attempts = 0
        calls: set[asyncio.Task[Status]] = set()
        reply: Status | None = None
        is_final = False
        try:
            while not is_final:
                left_s = min(self._timeout_s, deadline - loop.time())
                if not attempts or (attempts < ATTEMPTS and left_s > MOMENT_S):
                    if attempts:
                        reconnect(self._transport, address)
                    calls.add(asyncio.create_task(self._tracker.ask(address, left_s, with_peers=with_peers)))
                    attempts += 1
                elif not calls:
                    break
                done, calls = await asyncio.wait(calls, timeout=silent_s, return_when=asyncio.FIRST_COMPLETED)
                for call in done:
                    try:
                        if _is_final(call.result(), address):
                            reply = call.result()
                            is_final = True
                        reply = reply or call.result()
                    except RpcFailure as failure:
                        last_failure = failure
                        is_lost = failure.is_down or failure.status is StatusCode.DEADLINE_EXCEEDED
                        is_final |= not is_lost or isinstance(failure, TlsFailure)
        finally:
            await cancel_all(calls)
        if reply is None:
            raise last_failure
        return reply


def _is_final(reply: Status, address: str) -> bool:
    """Return whether no other node at this address would give a better answer."""
    return bool(reply.leader_id) or address in (member.client_address for member in reply.members)


def own_address(node: NodeStatus) -> str:
    """Return the address that the cluster has recorded for a node, or else the one where it has answered."""
    return next((each.client_address for each in node.members if each.id == node.node_id), node.endpoint)


def _flag_other_cluster(node: NodeStatus, cluster_id: int) -> NodeStatus:
    """Return a node's status if it belongs to this cluster, otherwise an error for its address."""
    if node.error or node.cluster_id == cluster_id:
        return node
    return NodeStatus(endpoint=node.endpoint, error=other_cluster_text(node.cluster_id, cluster_id))
