"""The Cluster service, for operators."""

from __future__ import annotations

import asyncio
from typing import Any

from raftstate.pb.v1 import cluster_pb2
from raftstate.server.machine.users import READ, Need, Rights
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.members.change_rules import check_request
from raftstate.server.node.peers.messages import (
    AddMember,
    MemberRequest,
    MembersChanged,
    PromoteMember,
    RemoveMembers,
    ReplaceMember,
)
from raftstate.server.node.service import member_message
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.conversion import present_header, write_header
from raftstate.server.rpc.loop_budget import LoopBudget
from raftstate.server.rpc.refusals import raise_if_fault

_NEEDED_BY_CLIENTS = frozenset(
    {
        *("header", "name", "version", "role", "leader_id", "leader_silent_ms", "machine_version"),
        *("last_log_index", "compacted_revision", "members", "wall_clock_ms", "stream_port", "stream_token"),
        *("heartbeat_ms", "can_wait_for_leader", "no_room", "peers", "short_of_space"),
        *("confirmation_ms", "stopping"),
    }
)
_OPERATOR_FIELDS = sorted(set(cluster_pb2.StatusResponse.DESCRIPTOR.fields_by_name) - _NEEDED_BY_CLIENTS)
"""Status fields for operators only. They show how much other users store, and how well the nodes work."""

PEERS_S = 1.0
"""How long a status waits for those of the other members."""
LEADER_POLL_S = 0.01
"""How often one task looks for a leader, while status calls wait for one."""
HELD_A_TURN = 32
"""A turn of the loop answers this many of those calls, so that a new leader's heartbeats get in between."""


def _apply_rights(message: cluster_pb2.StatusResponse, rights: Rights) -> None:
    """Name the caller's rights in a status, and leave out the fields that they don't allow."""
    if not rights.operations:
        for field in _OPERATOR_FIELDS:
            message.ClearField(field)
        message.restricted = True
    message.user = rights.user
    for action, keys in rights.keys.items():
        for prefix in keys.prefixes:
            message.rights.add(action=action, prefix=prefix)
    for operation in sorted(rights.operations):
        message.rights.add(action=operation)


class ClusterHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService) -> None:
        self._service = service
        self._election: asyncio.Task[None] | None = None
        self._held = 0
        self._shared: cluster_pb2.StatusResponse | None = None
        self._loop_budget = LoopBudget(HELD_A_TURN)
        service.peer_status.own_status = lambda: self._shared_status().SerializeToString()

    async def status(
        self, request: cluster_pb2.StatusRequest, timeout_s: float
    ) -> cluster_pb2.StatusResponse:
        """Return this node's status. This needs no leader."""
        if request.wait_for_leader_ms and not self._service.leader_id:
            await self._wait_for_leader(min(timeout_s, request.wait_for_leader_ms / 1_000))
        caller = current_caller.get()
        message = cluster_pb2.StatusResponse(can_wait_for_leader=True, no_room=not caller.is_admitted)
        message.MergeFrom(self._present_status() if caller.is_program else self._shared_status())
        rights = await caller.rights(max_age_ms=None)
        if request.with_peers:
            answers = await self._service.peer_status.ask_all(min(PEERS_S, timeout_s / 2))
            message.peers.extend(map(cluster_pb2.StatusResponse.FromString, answers))
        if rights is not None:
            for each in (message, *message.peers[:]):
                _apply_rights(each, rights)
        if message.recent_failed_txns:
            # Only the node that has checked the caller's rights names a key, so peers don't get it.
            key, failures = self._service.contention.hottest()
            if rights is None or rights.allow(Need(READ, key, key + b"\0")):
                message.contended_key = key
                message.contended_key_failures = failures
        return message

    def _present_status(self) -> cluster_pb2.StatusResponse:
        message = self._service.status()
        message.header.CopyFrom(present_header(self._service))
        return message

    def _shared_status(self) -> cluster_pb2.StatusResponse:
        """Return one status for the calls of this turn of the loop, because each new client asks for it."""
        if self._shared is None:
            asyncio.get_running_loop().call_soon(setattr, self, "_shared", None)
        if self._shared is None or self._shared.header.applied_index != self._service.applied_index:
            self._shared = self._present_status()
        return self._shared

    async def _wait_for_leader(self, timeout_s: float) -> None:
        if self._election is None or self._election.done():
            self._election = asyncio.create_task(self._until_elected(), name="raftstate-election")
        self._held += 1
        try:
            await asyncio.wait([self._election], timeout=timeout_s)
        finally:
            self._held -= 1
        await self._loop_budget.spend(1)

    async def _until_elected(self) -> None:
        service = self._service
        while self._held and service.is_serving and not service.leader_id:  # noqa: ASYNC110 - one for all calls
            await asyncio.sleep(LEADER_POLL_S)

    async def transfer_leader(
        self, request: cluster_pb2.TransferLeaderRequest, timeout_s: float
    ) -> cluster_pb2.TransferLeaderResponse:
        """Hand leadership to another voter. Return the new leader."""
        leader_id = await self._service.transfer_leader(request.target_id, timeout_s=timeout_s)
        return cluster_pb2.TransferLeaderResponse(header=present_header(self._service), leader_id=leader_id)

    async def member_list(
        self, _request: cluster_pb2.MemberListRequest, timeout_s: float
    ) -> cluster_pb2.MemberListResponse:
        """Return the members, including every change acknowledged before."""
        message = await self._service.members(timeout_s=timeout_s)
        message.header.CopyFrom(present_header(self._service))
        return message

    async def member_add(
        self, request: cluster_pb2.MemberAddRequest, timeout_s: float
    ) -> cluster_pb2.MemberAddResponse:
        """Add a node. Return what it needs to start."""
        change = AddMember(
            request.name, request.peer_address, request.client_address, promote=not request.learner
        )
        changed = await self._change(change, timeout_s)
        return cluster_pb2.MemberAddResponse(already=changed.already, **self._fields_to_start(changed))

    async def member_promote(
        self, request: cluster_pb2.MemberPromoteRequest, timeout_s: float
    ) -> cluster_pb2.MemberPromoteResponse:
        """Give a learner a vote."""
        changed = await self._change(PromoteMember(request.name), timeout_s)
        return cluster_pb2.MemberPromoteResponse(**self._fields(changed))

    async def member_remove(
        self, request: cluster_pb2.MemberRemoveRequest, timeout_s: float
    ) -> cluster_pb2.MemberRemoveResponse:
        """Remove members. Return the remaining ones."""
        changed = await self._change(RemoveMembers(list(request.names)), timeout_s)
        return cluster_pb2.MemberRemoveResponse(**self._fields(changed))

    async def member_replace(
        self, request: cluster_pb2.MemberReplaceRequest, timeout_s: float
    ) -> cluster_pb2.MemberReplaceResponse:
        """Replace a member by an empty node. Return what it needs to start."""
        change = ReplaceMember(request.name, request.peer_address, request.client_address)
        changed = await self._change(change, timeout_s)
        return cluster_pb2.MemberReplaceResponse(**self._fields_to_start(changed))

    async def defragment(
        self, _request: cluster_pb2.DefragmentRequest, _timeout_s: float
    ) -> cluster_pb2.DefragmentResponse:
        """Start rewriting this node's state files without their free space."""
        state_bytes = self._service.defragment()
        return cluster_pb2.DefragmentResponse(header=present_header(self._service), state_bytes=state_bytes)

    async def _change(self, request: MemberRequest, timeout_s: float) -> MembersChanged:
        raise_if_fault(check_request(request))
        return await self._service.change_members(request, timeout_s=timeout_s)

    def _fields(self, changed: MembersChanged) -> dict[str, Any]:
        """Return the fields that the responses to all changes have."""
        head = write_header(self._service, index=changed.index, revision=self._service.revision)
        return {"header": head, "members": map(member_message, changed.members)}

    def _fields_to_start(self, changed: MembersChanged) -> dict[str, Any]:
        """Return those, and the fields that a new node needs for its start."""
        (new,) = (member_message(each) for each in changed.members if each.id in changed.ids)
        return self._fields(changed) | {"member": new, "times": self._service.cluster_times()}
