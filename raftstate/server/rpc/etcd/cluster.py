"""etcd's methods for the status, members, alarms and login."""

from __future__ import annotations

import asyncio

from grpc import StatusCode

from raftstate.errors import FailedPreconditionError, UnimplementedError
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import cluster_pb2
from raftstate.server.rpc.access import current_caller, hash_of
from raftstate.server.rpc.etcd.errors import NO_LEADER, Status, invalid
from raftstate.server.rpc.etcd.node import Node

VERSION = "3.5.21"
"""The level of the API. Clients choose features by it: Kubernetes asks for progress only from 3.5.13 on."""
DEFRAGMENT_POLL_S = 0.05


class Cluster:
    """Answers for one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._service = node.service

    async def status(self, _request: pb.Empty, timeout_s: float) -> pb.StatusResponse:
        """Return this node's status."""
        ours = await self._node.call("Cluster/Status", cluster_pb2.StatusRequest(), timeout_s)
        response = pb.StatusResponse(
            header=self._node.header(),
            version=VERSION,
            dbSize=max(1, ours.state_bytes),  # plain users don't see it, but etcdctl divides by it
            dbSizeInUse=max(0, ours.state_bytes - ours.state_free_bytes),
            leader=ours.leader_id,
            raftIndex=max(ours.commit_index, self._node.applied_index),
            raftTerm=ours.header.term,
            raftAppliedIndex=self._node.applied_index,
            errors=ours.alarms,
            isLearner=ours.role == cluster_pb2.ROLE_LEARNER,
        )
        if not ours.leader_id:
            response.errors.append(NO_LEADER.text)
        if ours.short_of_space:
            response.errors.append(f"memberID:{ours.header.node_id} alarm:NOSPACE ")
        return response

    async def members(self, request: pb.MembersRequest, timeout_s: float) -> pb.MembersResponse:
        """Return the members, which each user also finds in our status."""
        if request.linearizable:
            await self._node.confirm(timeout_s)
        ours = await self._node.call("Cluster/Status", cluster_pb2.StatusRequest(), timeout_s)
        if not ours.members:  # this node is joining; clients would replace their endpoints with none
            raise NO_LEADER.error()
        response = pb.MembersResponse(header=self._node.header())
        for each in ours.members:
            response.members.add(
                ID=each.id,
                name=each.name,
                peerURLs=[f"http://{each.peer_address}"],
                clientURLs=[f"http://{each.client_address}"],
                isLearner=each.learner,
            )
        return response

    async def alarms(self, request: pb.AlarmRequest, timeout_s: float) -> pb.AlarmResponse:
        """List the members that are short of space. An alarm lasts as long as its cause."""
        if request.action not in (request.GET, request.DEACTIVATE):
            raise UnimplementedError("nodes raise their alarms by themselves; `raftstate status` shows them")
        if self._service.leader_id:  # etcd sends this request through its log; a cut-off node still answers
            await self._node.confirm(timeout_s)
        ours = await self._node.call("Cluster/Status", cluster_pb2.StatusRequest(with_peers=True), timeout_s)
        full = sorted(each.header.node_id for each in (ours, *ours.peers) if each.short_of_space)
        response = pb.AlarmResponse(header=self._node.header())
        if request.alarm == pb.CORRUPT:
            return response
        if request.action == request.GET:
            response.alarms.extend(response.Alarm(memberID=id, alarm=pb.NOSPACE) for id in full)
        elif any(request.memberID in (0, id) for id in full):
            raise FailedPreconditionError(
                "the alarm ends by itself when there is space again; `raftstate status` says what to do"
            )
        return response

    async def defragment(self, _request: pb.Empty, timeout_s: float) -> pb.Done:
        """Rewrite this node's state, and wait for the end."""
        await self._node.call("Cluster/Defragment", cluster_pb2.DefragmentRequest(), timeout_s)
        old_state = self._service.state.path
        while self._service.defragmenter.why == "defragment":  # noqa: ASYNC110 - as our command does
            await asyncio.sleep(DEFRAGMENT_POLL_S)
        if self._service.state.path == old_state:
            raise FailedPreconditionError("the state was not rewritten; the node's log says why")
        return pb.Done()

    async def move_leader(self, request: pb.MoveLeaderRequest, timeout_s: float) -> pb.Done:
        """Hand leadership over. As in etcd, only the leader takes this request."""
        move = cluster_pb2.TransferLeaderRequest(target_id=request.targetID)
        await self._node.require("Cluster/TransferLeader", move, timeout_s)
        if self._service.leader_id != self._service.node_id:
            raise Status(StatusCode.FAILED_PRECONDITION, "etcdserver: not leader").error()
        target = self._service.driver.applied.member(request.targetID)
        if target is None or target.learner:
            raise Status(StatusCode.FAILED_PRECONDITION, "etcdserver: bad leader transferee").error()
        await self._node.call("Cluster/TransferLeader", move, timeout_s)
        return pb.Done(header=self._node.header())

    async def auth_status(self, _request: pb.Empty, timeout_s: float) -> pb.AuthStatusResponse:
        """Return whether the cluster has users."""
        await self._node.confirm(timeout_s)
        return pb.AuthStatusResponse(header=self._node.header(), enabled=not self._service.users.is_open)

    async def log_in(self, request: pb.AuthenticateRequest, timeout_s: float) -> pb.AuthenticateResponse:
        """Check a password, which is the user's token. The client then sends that token with each call."""
        await self._node.confirm(timeout_s)
        if self._service.users.is_open:
            raise Status(StatusCode.FAILED_PRECONDITION, "etcdserver: authentication is not enabled").error()
        if self._service.users.by_token(hash_of(request.password)) != request.name:
            current_caller.get().count_refusals("unauthenticated")
            raise invalid("authentication failed, invalid user ID or password").error()
        return pb.AuthenticateResponse(header=self._node.header(), token=request.password)
