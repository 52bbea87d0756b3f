"""Finding the leader, with a transport that only records which nodes are asked."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from raftstate.client.connection import leader
from raftstate.client.connection.choice import SEARCHING
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.leader import LeaderTracker
from raftstate.pb.v1 import cluster_pb2, common_pb2


class RecordingTransport:
    """A transport to nodes that all follow, and that name nine members. One of them may be silent."""

    def __init__(self, silent: str = "") -> None:
        self.asked: list[str] = []
        self.silent = silent

    async def unary(self, address: str, *_: Any) -> cluster_pb2.StatusResponse:
        self.asked.append(address)
        if address == self.silent:
            raise RpcFailure(address, grpc.StatusCode.DEADLINE_EXCEEDED, "no answer", None)
        return cluster_pb2.StatusResponse(
            header=common_pb2.ResponseHeader(cluster_id=1, term=1, applied_index=1),
            role=cluster_pb2.ROLE_FOLLOWER,
            members=[cluster_pb2.Member(id=n, client_address=f"h{n}:7001") for n in range(9, 0, -1)],
        )

    def stream(self, *_: Any) -> Any:
        raise AssertionError("no test of this file writes")

    async def close(self) -> None: ...


class Leading(RecordingTransport):
    """A transport to the only node, which leads."""

    last_index = 50

    async def unary(self, address: str, *_: Any) -> cluster_pb2.StatusResponse:
        return cluster_pb2.StatusResponse(
            header=common_pb2.ResponseHeader(cluster_id=1, term=1, applied_index=self.last_index),
            role=cluster_pb2.ROLE_LEADER,
            last_log_index=self.last_index,
        )


class FarLeader(RecordingTransport):
    """A transport to two near learners without a leader, and to the only voter, which leads and
    answers late."""

    async def unary(self, address: str, *_: Any) -> cluster_pb2.StatusResponse:
        number = int(address[1])
        if number == 1:
            await asyncio.sleep(10 * leader.MOMENT_S)
        return cluster_pb2.StatusResponse(
            header=common_pb2.ResponseHeader(cluster_id=1, term=1, applied_index=1, node_id=number),
            role=cluster_pb2.ROLE_LEADER if number == 1 else cluster_pb2.ROLE_LEARNER,
            members=[cluster_pb2.Member(id=n, client_address=f"h{n}:7001", learner=n > 1) for n in (1, 2, 3)],
        )


async def test_learners_without_a_leader_do_not_end_the_search_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader, "MOMENT_S", 0.01)
    tracker = LeaderTracker(("h1:7001", "h2:7001", "h3:7001"), FarLeader(), cluster_id=1)
    tracker._has_met = True
    assert await tracker.locate() == "h1:7001"


async def test_nodes_are_asked_in_an_order_that_does_not_depend_on_hashes() -> None:
    transport = RecordingTransport()
    tracker = LeaderTracker(("h3:7001",), transport, cluster_id=1)
    tracker.choice.need_leader(asyncio.get_running_loop().time())
    assert await tracker.locate() is None
    assert transport.asked == ["h3:7001", *(f"h{n}:7001" for n in range(1, 10) if n != 3)]


async def test_reads_and_watches_begin_at_a_node_that_has_answered() -> None:
    tracker = LeaderTracker(("h3:7001", "h4:7001", "h5:7001"), RecordingTransport(silent="h3:7001"))
    await tracker.locate()
    assert tracker.home == "h4:7001"


async def test_a_search_with_an_outdated_result_is_repeated_without_a_delay() -> None:
    async def ended() -> str:
        return "h1:7001"

    tracker = LeaderTracker(("h1:7001",), Leading(), cluster_id=1)
    tracker._round = asyncio.create_task(ended())
    await tracker._round  # as if another reply had reported a later term since, so that `leader` is unset
    assert await tracker.find(asyncio.get_running_loop().time() + 1, 1) == "h1:7001"


async def test_a_leader_without_the_entries_that_were_seen_before_is_not_used() -> None:
    transport = Leading()
    tracker = LeaderTracker(("h1:7001",), transport, cluster_id=1)
    assert await tracker.locate() == "h1:7001"
    transport.last_index = 3  # the same node, the same cluster id, the same term
    tracker.choice.move(SEARCHING)
    assert await tracker.locate() is None
    assert "without its disk" in str(tracker.no_leader(1, "nothing was sent"))


@pytest.mark.parametrize("cluster_id", [0, 1], ids=["unknown cluster", "given cluster"])
async def test_a_new_client_does_not_use_a_lone_leader_while_other_nodes_answer(cluster_id: int) -> None:
    """The first member has lost its disk, and has founded a cluster with the same id again. It is the first
    to answer."""

    class Forked(RecordingTransport):
        async def unary(self, address: str, *_: Any) -> cluster_pb2.StatusResponse:
            is_lone = address == "h1:7001"
            if not is_lone:
                await asyncio.sleep(0.01)
            return cluster_pb2.StatusResponse(
                header=common_pb2.ResponseHeader(cluster_id=1, term=1 if is_lone else 4, applied_index=9),
                role=cluster_pb2.ROLE_FOLLOWER if address == "h3:7001" else cluster_pb2.ROLE_LEADER,
                members=[
                    cluster_pb2.Member(id=n, client_address=f"h{n}:7001")
                    for n in range(1, 2 if is_lone else 4)
                ],
            )

    tracker = LeaderTracker(("h1:7001", "h2:7001", "h3:7001"), Forked(), cluster_id=cluster_id)
    assert tracker.home is None
    assert await tracker.locate() == "h2:7001"
