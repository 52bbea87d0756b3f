"""A node's status and its client's view of it are copied by name, so they must have the same names."""

from __future__ import annotations

import asyncio

from raftstate.pb.v1 import cluster_pb2, common_pb2
from raftstate.protocol import types
from raftstate.protocol.results import node_status
from tests.server.rpc.fake_node import FakeNode

FIELDS = cluster_pb2.StatusResponse.DESCRIPTOR.fields_by_name
OF_THE_HEADER = common_pb2.ResponseHeader.DESCRIPTOR.fields_by_name


def test_the_client_shows_each_field_of_a_status() -> None:
    # These are only for the client library, and for other nodes.
    not_shown = {
        "header",
        "stream_token",
        "peers",
        "can_wait_for_leader",
        "no_room",
        "confirmation_ms",
    }
    shown = {*types.NodeStatus.__struct_fields__} - {"endpoint", "error", "via"} - {*OF_THE_HEADER}
    assert shown == {*FIELDS} - not_shown


def test_the_client_shows_each_field_of_a_member_and_of_its_progress() -> None:
    for shown, sent in (
        (types.MemberStatus, cluster_pb2.Member),
        (types.PeerProgress, cluster_pb2.PeerProgress),
    ):
        assert {*shown.__struct_fields__} == {*sent.DESCRIPTOR.fields_by_name}


def test_a_status_arrives_as_it_was_sent() -> None:
    sent = FakeNode().status()
    sent.header.cluster_id, sent.header.node_id, sent.header.birth = 77, 2, 88
    sent.header.term, sent.header.revision, sent.header.applied_index = 7, 9, 19
    got = node_status("n2:7001", cluster_pb2.StatusResponse.FromString(sent.SerializeToString()))
    assert (got.endpoint, got.cluster_id, got.birth, got.node_id) == ("n2:7001", 77, 88, 2)
    assert (got.term, got.revision, got.applied_index) == (7, 9, 19)
    assert (got.role, got.alarms, got.rebuild) == ("leader", ("the disk is slow",), "erase")
    assert got.members[1] == types.MemberStatus(
        2, "n2", "127.0.0.1:8002", "127.0.0.1:7002", 12, learner=False
    )
    assert got.progress == (types.PeerProgress(1, 20, 22, "replicate", True, 1, 9, heard=True),)


async def test_a_status_can_wait_for_a_leader(served) -> None:
    served.node.leader_id = 0
    held = served.cluster.Status(cluster_pb2.StatusRequest(wait_for_leader_ms=600_000), timeout=600)
    for wait_ms in (0, 20):
        await served.cluster.Status(cluster_pb2.StatusRequest(wait_for_leader_ms=wait_ms))
    assert not held.done()
    served.node.leader_id = 1
    assert (await asyncio.wait_for(held, 30)).can_wait_for_leader
