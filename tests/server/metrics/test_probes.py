"""A node is ready only when it helps the cluster, in simulated time."""

from __future__ import annotations

from chaos.sim.world.cluster import SimNode, was_applied
from chaos.sim.world.members import MemberCluster
from chaos.sim.world.throttle import HUNG
from raftstate.server.metrics import probes
from tests.server.node.members.rig import follower_of


def why_not_ready(node: SimNode) -> list[str]:
    return [check.reason for check in probes.ready(node.driver) if check.reason]


def test_a_restarted_node_is_ready_when_it_has_what_it_missed() -> None:
    cluster = MemberCluster(3, 1)
    leader, late = cluster.elect(), follower_of(cluster)
    cluster.run_for(0.3)
    cluster.crash(late.id)
    written = cluster.put(leader.id, "missed")
    cluster.run_until(lambda: was_applied(written))
    late.start()
    late.log_throttle.set(HUNG)
    cluster.run_for(1)
    assert why_not_ready(late) == ["this node is catching up with the leader"]
    late.log_throttle.set(0)
    cluster.run_for(1)
    assert why_not_ready(late) == []


def test_a_learner_is_ready_unless_it_waits_for_its_vote() -> None:
    cluster = MemberCluster(3, 1)
    cluster.elect()
    lasting, joining = cluster.add(4, promote=False), cluster.add(5)
    seen = set()

    def is_ready() -> bool:
        seen.update(why_not_ready(joining))
        return not why_not_ready(joining)

    cluster.run_until(is_ready)
    assert not joining.driver.applied.member(5).learner
    assert "this node waits for its vote" in seen
    cluster.run_for(1)
    assert (why_not_ready(lasting), lasting.driver.raw.raft.is_learner) == ([], True)
