"""`doctor` reports calls that a node had no memory for."""

import pytest

from raftstate.admin.doctor.cluster import judge_clients
from raftstate.admin.doctor.finding import Verdict
from raftstate.client import NodeStatus


@pytest.mark.parametrize(("refusals", "verdict"), [(0, Verdict.OK), (1_200, Verdict.NOTE)])
def test_refusals_for_lack_of_memory_are_reported_with_the_setting(refusals, verdict):
    limits = {"clients_max": 100, "client_memory_bytes": 128 << 20}
    nodes = [
        NodeStatus(endpoint="a", name="n1", **limits),
        NodeStatus(endpoint="b", name="n2", client_memory_refusals=refusals, **limits),
    ]
    finding = judge_clients(nodes)
    is_reported = finding.found.endswith("1,200 at n2") and "client_memory_bytes" in finding.advice
    assert (finding.verdict, is_reported) == (verdict, refusals > 0)
