"""The calls of `AsyncClient` that concern single nodes: their status, their files, and which one leads."""

from __future__ import annotations

from typing import Literal

from raftstate.client.api.base import STATUS_S_MAX, BaseClient
from raftstate.client.connection.discovery import check_one_cluster
from raftstate.client.connection.engine import engine_of, require_erasing, require_history
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.methods import DEFRAGMENT, TRANSFER_LEADER
from raftstate.client.connection.survey import Survey
from raftstate.client.connection.url import endpoints_of
from raftstate.errors import InvalidArgumentError, NoLeaderError
from raftstate.pb.v1 import cluster_pb2
from raftstate.protocol import limits
from raftstate.protocol.types import EraseResult, MemberErase, NodeStatus, Timeout


class NodeCalls(BaseClient):
    """The part of a client that looks at nodes and looks after them."""

    def read_from(self, endpoint: str) -> None:
        """Use this node for watches, and for reads that need no leader, as long as it answers.

        By default, the client chooses a node at random. A program that reads a lot can spare the leader with
        this. A forked child keeps the choice if the node is in the URL.

        Args:
            endpoint: host:port of a node in the URL, or of one that `status` has returned.

        Raises:
            InvalidArgumentError: this client does not know that node.
            ClosedError: the client is closed.
        """
        with_scheme = f"{engine_of(self.endpoints).scheme}{endpoint}"  # as the endpoints of an etcd are
        if with_scheme in self.endpoints:
            endpoint = with_scheme
        if not self._connected().tracker.set_home(endpoint):
            raise InvalidArgumentError(
                f"this client knows no node at {endpoint!r}; `status` shows the nodes",
                field="endpoint",
            )
        self._chosen_home = endpoint

    async def status(self, endpoint: str | None = None, *, timeout: Timeout = None) -> list[NodeStatus]:
        """Return the status of each node: first the nodes in the URL, then the others that they know.

        Behind a load balancer or a forwarded port, one node passes on the status of the others.

        Args:
            endpoint: ask only this node (host:port); None: ask all.
            timeout: in seconds, for each node; None: the client's. A node gets at most 2 s.

        Returns:
            One item for each node. If a node did not answer, its item has only `endpoint` and `error`.

        Raises:
            ConfigError: `endpoint` is not host:port.
            InvalidArgumentError: an embedded store or a database can't be asked about another endpoint.
            UnimplementedError: the store is an etcd.
            NoLeaderError: no node answered.
            WrongClusterError: the nodes in the URL belong to several clusters, or none belongs to this
                client's.
            ClosedError: the client is closed.
        """
        timeout_s = self._timeout_s(timeout)
        asked = self.endpoints if endpoint is None else endpoints_of(endpoint)
        if asked != self.endpoints and not all(
            engine_of(each).has("addresses") for each in (asked, self.endpoints)
        ):
            raise InvalidArgumentError(
                f"this client can't ask {endpoint!r}: an embedded store has only one node, and so has a"
                " database; leave out endpoint",
                field="endpoint",
            )
        tracker = self._connected().tracker
        require_history(self.endpoints, "tell their status; use etcdctl")
        survey = self._survey(timeout)
        # Three addresses or more reach a good node without that.
        found = await survey.ask(asked, retries=tracker.is_cluster and endpoint is None and len(asked) < 3)
        tracker.raise_for(asked)
        clusters = {node.endpoint: node.cluster_id for node in found if not node.error}
        check_one_cluster(clusters)
        if endpoint is None:
            found += await survey.ask_others(found)
        if all(node.error for node in found):
            tracker.raise_refusal()
            raise _nobody_answered(found, min(timeout_s, STATUS_S_MAX))
        return found

    def _survey(self, timeout: Timeout) -> Survey:
        connections = self._connected()
        return Survey(connections.tracker, connections.transport, min(self._timeout_s(timeout), STATUS_S_MAX))

    async def _direct(self, node: NodeStatus, what: str, timeout: Timeout = None) -> NodeStatus:
        """Return a node's status with an endpoint that leads only to that node."""
        return await self._survey(timeout).direct(node, what)

    async def transfer_leader(self, target: int | str | None = None, *, timeout: Timeout = None) -> int:
        """Hand leadership to another voter.

        Args:
            target: the voter's id or name; None: the nearest one that is up to date.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The id of the new leader.

        Raises:
            InvalidArgumentError: no voter has that id or name.
            NoLeaderError: no leader was found in time.
            FailedPreconditionError: the target is down, or did not catch up in time.
            UnimplementedError: the store is a SQLite file, a PostgreSQL or an etcd.
            IndefiniteError: the leader was asked, but its answer was lost. `status` shows who leads.
            ClosedError: the client is closed.
        """
        timeout_s = self._timeout_s(timeout)
        deadline = self._connected().loop.time() + timeout_s
        address, status = await self._confirmed_leader(deadline, timeout_s)
        request = cluster_pb2.TransferLeaderRequest()
        if target is not None:
            request.target_id = _member_id(status, target)
        return (await self._ask_good_node(address, TRANSFER_LEADER, request, deadline)).leader_id

    async def defragment(self, target: int | str, *, timeout: Timeout = None) -> int:
        """Rewrite the files of a member's state without their unused space.

        The member keeps serving. This call returns when the rewrite has begun; `status` shows its progress.

        Args:
            target: the member's id or name.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The size of the member's state before the rewrite, in bytes.

        Raises:
            InvalidArgumentError: no member has that id or name.
            FailedPreconditionError: the member is already rewriting its files, or is in reach only through a
                load balancer.
            ResourceExhaustedError: the member's disk has no room for a second copy.
            UnimplementedError: the store is a SQLite file, a PostgreSQL or an etcd.
            NoLeaderError: the member, or every node, did not answer.
            RaftstateError: otherwise as `status`.
        """
        connections = self._connected()
        deadline = connections.loop.time() + self._timeout_s(timeout)
        nodes = await self.status(timeout=timeout)
        found = next((node for node in nodes if not node.error and target in (node.node_id, node.name)), None)
        if found is None:
            members = {member.id: member.name for node in nodes for member in node.members}
            if target in members or target in members.values():
                raise NoLeaderError(f"member {target!r} did not answer, so it was not defragmented")
            known = ", ".join(f"{name} ({id})" for id, name in members.items())
            raise InvalidArgumentError(f"no member is {target!r}; members are {known}", field="target")
        found = await self._direct(found, "defragment", timeout)
        # This client may not have chosen its cluster yet. The status says that the node belongs to it.
        request = cluster_pb2.DefragmentRequest()
        left_s = max(0.001, deadline - connections.loop.time())
        try:
            reply = await connections.transport.unary(found.endpoint, DEFRAGMENT, request, left_s)
        except RpcFailure as failure:
            raise failure.as_error(write=True) from failure
        return reply.state_bytes

    async def erase_progress(
        self, erased: EraseResult | int, *, timeout: Timeout = None
    ) -> list[MemberErase]:
        """Return each member's progress with this erase and all earlier ones.

        Args:
            erased: the result of `erase`, or its `index`.
            timeout: in seconds, for each member; None: the client's. A member gets at most 2 s.

        Raises:
            InvalidArgumentError: `erased` is not such an index.
            UnimplementedError: the store is a PostgreSQL or an etcd.
            RaftstateError: otherwise as `status`.
        """
        require_erasing(self.endpoints, "remove what is erased from their files")
        index = erased.index if isinstance(erased, EraseResult) else erased
        index = limits.check_count(index, "erased", 1, limits.REVISION_MAX)
        answered = {node.node_id: node for node in await self.status(timeout=timeout) if not node.error}
        newest = max(answered.values(), key=lambda node: node.applied_index)
        return [
            MemberErase(
                member.id, member.name, member.client_address, _erase_state(answered.get(member.id), index)
            )
            for member in newest.members
        ]


def _erase_state(node: NodeStatus | None, index: int) -> Literal["done", "pending", "unreachable"]:
    if node is None:
        return "unreachable"
    # The index may belong to an entry after the erase. Then all erases before it must be done.
    done = node.erased_index >= min(index, node.last_erase_index)
    return "done" if done and node.applied_index >= index else "pending"


def _nobody_answered(nodes: list[NodeStatus], waited_s: float) -> NoLeaderError:
    who = "the node" if len(nodes) == 1 else "no node"
    did = "did not answer" if len(nodes) == 1 else "answered"
    tried = ", ".join(f"{node.endpoint} ({node.error})" for node in nodes)
    return NoLeaderError(
        f"{who} {did} within {waited_s:g} s; tried {tried}. Check what runs there, and that these are client"
        " ports"
    )


def _member_id(status: cluster_pb2.StatusResponse, target: int | str) -> int:
    """Return the id of a member given by id or name. Raises `InvalidArgumentError`."""
    if isinstance(target, int):
        return limits.check_count(target, "target", 1, limits.COUNT_MAX)
    for member in status.members:
        if member.name == target:
            return int(member.id)
    names = ", ".join(member.name for member in status.members)
    raise InvalidArgumentError(f"no member is named {target!r}; members are {names}", field="target")
