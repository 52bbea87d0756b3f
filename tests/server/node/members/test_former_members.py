"""A node that sees members come and go for years keeps nothing for the former ones."""

from __future__ import annotations

from collections import Counter

import pytest

from chaos.sim.world.members import MemberCluster
from raftstate.server.node.peers.messages import AddMember, RemoveMembers


def sizes(root: object) -> Counter[str]:
    """Return the length of each dict and set that a node's parts hold, by its class and attribute."""
    found: Counter[str] = Counter()
    todo, seen = [root], {id(root)}
    while todo:
        part = todo.pop()
        for name, value in getattr(part, "__dict__", {}).items():
            if isinstance(value, dict | set):
                found[f"{type(part).__name__}.{name}"] += len(value)
            for each in value if isinstance(value, list) else [value]:
                if type(each).__module__.startswith("raftstate.server.node") and id(each) not in seen:
                    seen.add(id(each))
                    todo.append(each)
    return found


@pytest.mark.gate
def test_no_part_of_a_node_grows_with_the_members_that_have_left() -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    censuses = []
    for id in range(4, 12):
        added = cluster.changed(leader.id, AddMember(f"n{id}", f"h{id}:7101", f"h{id}:7001")).members[-1]
        cluster.join(added)
        cluster.run_until_voters(1, 2, 3, id)
        cluster.read(id)
        cluster.run_for(2)
        cluster.changed(leader.id, RemoveMembers([f"n{id}"]))
        cluster.run_for(1)
        cluster.crash(id)
        censuses.append(sum((sizes(cluster.nodes[each].driver) for each in (1, 2, 3)), Counter()))
    assert cluster.elect() is leader
    grown = censuses[-1] - censuses[1]
    assert {name for name, count in grown.items() if count > 3 and "DigestHistory" not in name} == set()
