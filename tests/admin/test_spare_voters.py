"""One verdict says whether a node may stop."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raftstate.admin.doctor.cluster import Look, judge
from raftstate.admin.spare_voters import spare_voters
from raftstate.protocol.types import MemberStatus, NodeStatus, PeerProgress


def cluster(size: int = 3, **changes: dict[str, Any]) -> list[NodeStatus]:
    """Return a healthy cluster's answers, with changes to the last `member`, `peer` and `node`."""
    ids = range(1, size + 1)
    members = [MemberStatus(id, f"n{id}", "", "", 1, learner=False) for id in ids]
    members[-1] = replace(members[-1], **changes.get("member", {}))
    peers = [PeerProgress(id, 9, 10, "replicate", True, visibility_lag_ms=0, heard=True) for id in ids[1:]]
    peers[-1] = replace(peers[-1], **changes.get("peer", {}))
    common: dict[str, Any] = {"term": 2, "leader_id": 1, "commit_index": 9, "members": tuple(members)}
    nodes = [
        NodeStatus(endpoint=f"h{id}:1", node_id=id, name=f"n{id}", role="follower", **common) for id in ids
    ]
    nodes[0] = replace(nodes[0], role="leader", progress=tuple(peers))
    nodes[-1] = replace(nodes[-1], **changes.get("node", {}))
    return nodes


DOWN = [
    ({"node": {"error": "refused"}, "peer": {"heard": False}}, "does not answer"),
    ({"peer": {"heard": False}}, "does not answer the leader"),
    ({"member": {"learner": True, "promote": True}}, "has no vote yet"),
    ({"node": {"disk": "hung"}}, "has a hung disk"),
    ({"node": {"stopping": True}}, "is stopping"),
    ({"node": {"alarm_kinds": ("no_space",)}}, "has an alarm"),
    ({"node": {"leader_id": 0}}, "does not follow the leader"),
    ({"peer": {"state": "snapshot"}}, "gets a snapshot"),
    ({"peer": {"state": "probe", "match_index": 8}}, "is behind"),
    ({"peer": {"lag_ms": 1_000, "match_index": 8}}, "is behind"),
    ({"peer": {"visibility_lag_ms": None}}, "is behind"),
    ({"peer": {"visibility_lag_ms": 6_000}}, "is behind"),
]


@pytest.mark.parametrize(("changes", "reason"), DOWN)
def test_a_voter_that_cannot_confirm_writes_counts_as_down(changes: dict[str, Any], reason: str) -> None:
    nodes = cluster(**changes)
    spare = spare_voters(nodes)
    assert (spare.count, spare.down) == (0, {"n3": reason})
    assert [spare.may_stop(name) for name in (None, "n1", "n2", "n3")] == [False, False, False, True]
    [members] = [each for each in judge(Look(nodes, 0, 0)) if each.check == "members"]
    assert (members.verdict != "ok", "; 0 more may fail" in members.found) == (True, True)
    assert spare_voters(cluster(5, **changes)).count == 1


@pytest.mark.parametrize(
    "nodes",
    [
        cluster(),
        cluster(peer={"match_index": 8, "lag_ms": 20}),
        cluster(peer={"lag_ms": 3_000}),  # all disks are slow, so it lacks nothing that is committed
        cluster(4, member={"learner": True}, peer={"state": "snapshot"}),
    ],
)
def test_ordinary_delays_and_lasting_learners_do_not_count(nodes: list[NodeStatus]) -> None:
    spare = spare_voters(nodes)
    assert (spare.count, spare.down, spare.may_stop(), spare.may_stop("n1")) == (1, {}, True, True)


def test_a_member_that_was_added_and_not_started_is_no_failure() -> None:
    nodes = cluster(
        4, member={"learner": True, "promote": True}, node={"error": "refused"}, peer={"heard": False}
    )
    assert [each.verdict for each in judge(Look(nodes, 0, 0)) if each.check == "members"] == ["warning"]


def test_nobody_may_stop_without_the_leaders_figures() -> None:
    leader, *followers = cluster()
    for nodes in (followers, [replace(leader, restricted=True), *followers]):
        spare = spare_voters(nodes)
        assert (spare.count, spare.may_stop(), spare.may_stop("n3")) == (0, False, False)
