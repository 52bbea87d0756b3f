"""The node from which a backup reads."""

from __future__ import annotations

import pytest

from raftstate import NodeStatus, PeerProgress
from raftstate.admin.backup.source import choose_source


def nodes(quiet: dict[str, object], its_progress: dict[str, object]) -> list[NodeStatus]:
    progress = (
        PeerProgress(2, 9, 10, "replicate", True, heard=True),
        PeerProgress(3, 9, 10, "replicate", True, **{"heard": True} | its_progress),
    )
    return [
        NodeStatus(endpoint="leader", node_id=1, role="leader", applied_index=9, progress=progress),
        NodeStatus(endpoint="busy", node_id=2, role="follower", applied_index=9, clients=5),
        NodeStatus(endpoint="quiet", node_id=3, role="follower", applied_index=8, clients=1, **quiet),
    ]


@pytest.mark.parametrize(
    ("quiet", "its_progress", "chosen"),
    [
        ({}, {}, "quiet"),
        ({}, {"heard": False}, "busy"),
        ({}, {"visibility_lag_ms": 5_000}, "busy"),
        ({"disk": "slow"}, {}, "busy"),
        ({"alarms": ("damaged",)}, {}, "busy"),
    ],
)
def test_it_is_the_healthy_follower_with_the_fewest_clients(quiet, its_progress, chosen: str) -> None:
    assert choose_source(nodes(quiet, its_progress)).endpoint == chosen


def test_without_a_leader_it_is_the_newest_follower_and_a_lone_node_needs_no_choice() -> None:
    leader, *followers = nodes({}, {})
    assert (choose_source(followers).endpoint, choose_source([leader])) == ("busy", None)
