"""The advice after a lost majority names the node that has the most."""

from __future__ import annotations

from typing import Any

import pytest

from raftstate.admin.doctor.cluster import Look, judge
from raftstate.admin.survivors import best_survivor
from raftstate.protocol.types import MemberStatus, NodeStatus

MEMBERS = tuple(MemberStatus(id, f"n{id}", "", "", 1, learner=id == 6) for id in range(1, 7))


def node(id: int, term: int, index: int, **fields: Any) -> NodeStatus:
    fields = {"members": MEMBERS, "last_log_term": term, "last_log_index": index, **fields}
    return NodeStatus(endpoint=f"h{id}:1", node_id=id, name=f"n{id}", **fields)


@pytest.mark.parametrize(
    ("nodes", "name"),
    [
        ([node(1, 2, 9, revision=8), node(2, 2, 10, revision=7)], "n2"),
        ([node(1, 2, 20), node(2, 3, 10)], "n2"),
        ([node(1, 0, 20), node(2, 3, 10)], "n1"),
        ([node(6, 3, 20), node(2, 3, 10)], "n2"),
        ([node(6, 3, 20), node(2, 0, 0, members=())], "n6"),
        ([node(1, 2, 9), node(2, 2, 9), node(3, 2, 9)], None),
        ([node(1, 2, 9, role="leader")], None),
    ],
)
def test_the_newest_log_of_a_voter_wins(nodes: list[NodeStatus], name: str | None) -> None:
    for order in (nodes, nodes[::-1]):
        best = best_survivor(order)
        assert (best and best.name) == name


def test_doctor_names_that_node() -> None:
    findings = {each.check: each for each in judge(Look([node(6, 3, 20), node(2, 3, 10)], 0, 0))}
    assert "run `raftstate recover DIR` on n2: it has the most" in findings["members"].advice
