"""Collects the status of all nodes for operators, also if only a balancer or a forwarded port is in reach."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from raftstate.client.connection.errors import RpcFailure, TlsFailure
from raftstate.client.connection.leader import LeaderTracker, other_cluster_text
from raftstate.client.connection.status_calls import Status
from raftstate.client.connection.transport import Transport, reconnect
from raftstate.errors import FailedPreconditionError
from raftstate.protocol.results import node_status
from raftstate.protocol.types import NodeStatus

ATTEMPTS = 8
"""A balancer hardly ever gives the same one of three nodes this many times in a row."""
DIRECT_S = 0.5
"""If a member's status was passed on, its own address gets only this long. A firewall may never answer."""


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
        nodes_up, asked = [node for node in found if not node.error], {node.endpoint for node in found}
        answered = {node.node_id for node in nodes_up}
        others = {
            member.client_address: member.id
            for node in nodes_up
            for member in node.members
            if member.client_address and member.client_address not in asked and member.id not in answered
        }
        # If as many addresses have failed, they are probably other names of these members.
        passed_on = await self._ask_through(nodes_up) if len(others) > len(found) - len(nodes_up) else {}

        async def ask(address: str) -> NodeStatus:
            known = passed_on.get(others[address])
            node = await self._ask(address, min(self._timeout_s, DIRECT_S) if known else self._timeout_s)
            node = _flag_other_cluster(node, nodes_up[0].cluster_id)
            return replace(known, endpoint=address) if known and node.node_id != known.node_id else node

        return list(await asyncio.gather(*map(ask, sorted(others))))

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
        via = max(indirect, key=lambda node: node.leader_id > 0).endpoint
        try:
            reply = await self._ask_good_node(via, with_peers=True)
        except RpcFailure:  # as from an older release. The members' own addresses then report their errors
            return {}
        nodes = (replace(node_status(via, each), via=via) for each in (reply, *reply.peers))
        return {node.node_id: node for node in nodes if node.cluster_id == nodes_up[0].cluster_id}

    async def _ask_good_node(self, address: str, *, with_peers: bool = False) -> Status:
        """Ask again if the node is dead or has no leader. Raises `RpcFailure` if none has answered."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 2 * self._timeout_s
        reply: Status | None = None
        for _ in range(ATTEMPTS):
            try:
                reply = await self._tracker.ask(address, self._timeout_s, with_peers=with_peers)
                is_final = reply.leader_id or address in (member.client_address for member in reply.members)
            except RpcFailure as failure:
                last_failure, is_final = failure, not failure.is_down or isinstance(failure, TlsFailure)
            if is_final or loop.time() > deadline:
                break
            reconnect(self._transport, address)
        if reply is None:
            raise last_failure
        return reply


def own_address(node: NodeStatus) -> str:
    """Return the address that the cluster has recorded for a node, or else the one where it has answered."""
    return next((each.client_address for each in node.members if each.id == node.node_id), node.endpoint)


def _flag_other_cluster(node: NodeStatus, cluster_id: int) -> NodeStatus:
    """Return a node's status if it belongs to this cluster, otherwise an error for its address."""
    if node.error or node.cluster_id == cluster_id:
        return node
    return NodeStatus(endpoint=node.endpoint, error=other_cluster_text(node.cluster_id, cluster_id))
