"""The calls of `AsyncClient` that change the cluster's members."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from raftstate.client.api.base import BaseClient
from raftstate.client.connection.methods import (
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MEMBER_REMOVE,
    MEMBER_REPLACE,
)
from raftstate.client.connection.transport import Method, Request
from raftstate.pb.v1 import cluster_pb2
from raftstate.protocol import limits
from raftstate.protocol.results import member_added, member_list, member_statuses
from raftstate.protocol.types import MemberAdded, MemberList, MemberStatus, Timeout

ChangeReply = TypeVar(
    "ChangeReply",
    cluster_pb2.MemberAddResponse,
    cluster_pb2.MemberPromoteResponse,
    cluster_pb2.MemberRemoveResponse,
    cluster_pb2.MemberReplaceResponse,
)


class MemberCalls(BaseClient):
    """The part of a client that reads and changes the membership."""

    async def members(self, *, timeout: Timeout = None) -> MemberList:
        """Return the members of the cluster, including every change acknowledged before the call.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Returns:
            See `raftstate.MemberList`.

        Raises:
            UnimplementedError: the store is a PostgreSQL or an etcd.
            RaftstateError: otherwise as `get`.
        """
        connections = self._connected()
        connections.tracker.choice.need_leader(connections.loop.time())  # only it knows the members' progress
        reply = await self._read(MEMBER_LIST, cluster_pb2.MemberListRequest(), timeout)
        connections.tracker.learn_members(reply.members, reply.header)
        return member_list(reply)

    async def add_member(
        self,
        name: str,
        *,
        peer_address: str,
        client_address: str,
        learner: bool = False,
        timeout: Timeout = None,
    ) -> MemberAdded:
        """Add a node to the cluster. Start it with empty data afterwards (`raftstate member add --out` writes
        its settings). It receives the cluster's data, and gets a vote as soon as it has caught up.

        Args:
            name: a new name in the cluster: 1 to 63 letters, digits, dots, dashes and underscores. It begins
                with a letter or digit.
            peer_address: host:port where the other nodes reach it.
            client_address: host:port where clients reach it.
            learner: keep it as a learner without a vote, until `promote_member`.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The new member, and the settings that it needs. Repeating the call before the node is started
            returns the same.

        Raises:
            InvalidArgumentError: the name or an address is malformed.
            FailedPreconditionError: the name or an address is in use, another change is in progress, or the
                member has already joined; the message says which. Nothing was changed.
            ResourceExhaustedError: there are too many members. At most 7 may be voters and 7 learners.
            UnimplementedError: the store is a SQLite file, a PostgreSQL or an etcd.
            NoLeaderError: no leader accepted the request in time; nothing was changed.
            IndefiniteError: the request was sent, but its answer was lost. `members` shows the outcome.
            ClosedError: the client is closed.
        """
        request = cluster_pb2.MemberAddRequest(
            name=limits.check_str(name, "name"),
            peer_address=limits.check_str(peer_address, "peer_address"),
            client_address=limits.check_str(client_address, "client_address"),
            learner=limits.check_flag(learner, "learner"),
        )
        return member_added(await self._change_members(MEMBER_ADD, request, timeout))

    async def promote_member(self, name: str, *, timeout: Timeout = None) -> tuple[MemberStatus, ...]:
        """Give a learner a vote.

        Args:
            name: the member's name.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            All members.

        Raises:
            InvalidArgumentError: there is no such member.
            FailedPreconditionError: it is not a learner, does not answer, or is too far behind; the message
                says how far.
            RaftstateError: otherwise as `add_member`.
        """
        request = cluster_pb2.MemberPromoteRequest(name=limits.check_str(name, "name"))
        reply = await self._change_members(MEMBER_PROMOTE, request, timeout)
        return member_statuses(reply.members)

    async def remove_members(
        self, names: Iterable[str], *, timeout: Timeout = None
    ) -> tuple[MemberStatus, ...]:
        """Remove members for good, several in one step if you like. Their nodes stop by themselves.

        After an `IndefiniteError`, they may be left as learners. If they are still listed, remove them again.

        Args:
            names: the members' names, without duplicates. The leader may be among them.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The remaining members.

        Raises:
            InvalidArgumentError: there is no such member.
            FailedPreconditionError: no voter would be left, or so many of the remaining ones are down or
                have a hung disk that the cluster would lose its quorum.
            RaftstateError: otherwise as `add_member`.
        """
        if isinstance(names, str):
            names = (names,)
        request = cluster_pb2.MemberRemoveRequest(names=[limits.check_str(name, "names") for name in names])
        reply = await self._change_members(MEMBER_REMOVE, request, timeout)
        return member_statuses(reply.members)

    async def replace_member(
        self,
        name: str,
        *,
        peer_address: str | None = None,
        client_address: str | None = None,
        timeout: Timeout = None,
    ) -> MemberAdded:
        """Replace a member that has lost its data by a node with the same name and empty data.

        A node without its data must not return under its old identity, because the writes that it
        acknowledged would be missing. After this call, the cluster no longer counts on it. Start it with
        empty data, like an added node. A voter votes again when it has caught up. Its old directory can't
        take part any more.

        Args:
            name: the member's name.
            peer_address: host:port where the other nodes will reach it; None: unchanged.
            client_address: host:port where clients will reach it; None: unchanged.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The member with its next incarnation, and the settings that it needs.

        Raises:
            InvalidArgumentError: there is no such member, or an address is malformed.
            FailedPreconditionError: the other voters that answer are no quorum, or the member is the leader.
            RaftstateError: otherwise as `add_member`.
        """
        request = cluster_pb2.MemberReplaceRequest(
            name=limits.check_str(name, "name"),
            peer_address="" if peer_address is None else limits.check_str(peer_address, "peer_address"),
            client_address=""
            if client_address is None
            else limits.check_str(client_address, "client_address"),
        )
        return member_added(await self._change_members(MEMBER_REPLACE, request, timeout))

    async def _change_members(
        self, method: Method[Request, ChangeReply], request: Request, timeout: Timeout
    ) -> ChangeReply:
        """Request a change. If the answer is lost, it is not sent again: the caller should look at the
        members first.
        """
        connections = self._connected()
        timeout_s = self._timeout_s(timeout)
        deadline = connections.loop.time() + timeout_s
        address, _ = await self._confirmed_leader(deadline, timeout_s)
        reply = await self._ask_good_node(address, method, request, deadline)
        connections.tracker.learn_members(reply.members, reply.header)
        return reply
