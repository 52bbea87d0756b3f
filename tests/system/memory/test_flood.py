"""No calls take a node's memory beyond its bound. `__main__` also judges times and elections."""

import asyncio
import sys

import pytest

from tests.system.memory.cases import CASES, LARGE_CASES, UPLOADS
from tests.system.memory.doors import ANSWERED
from tests.system.memory.flood import Flood, restart_all, watched_cluster
from tests.system.memory.methods import PATHS

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="it reads the nodes' memory from /proc")
CALLERS = 100
"""Their answers have twice the bound."""


def test_each_method_has_a_case():
    assert {case.path for case in CASES} == PATHS


async def play(flood, cases, seconds):
    async with flood.filled():
        rounds = [
            await flood.run([case], [door], CALLERS, seconds)
            for case in cases
            for door in flood.doors
            if door.takes(case)
        ]
        large = [case for case in cases if case in LARGE_CASES]
        return [*rounds, await flood.run(large, flood.doors, 10, 2 * seconds, reads=False)]


def check(folder, nodes, cases, seconds):
    with watched_cluster(folder, nodes, memory_mib=128) as (cluster, peaks, bound_mb):
        rounds = [*asyncio.run(play(Flood(cluster, peaks, at_leader=False), cases, seconds))]
        rounds.append(restart_all(cluster, peaks))
    wrong = [each for each in rounds if each.lone != ANSWERED or max(each.peaks_mb.values()) > bound_mb]
    assert list(map(str, wrong)) == []


@needs_linux
@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_reads_transactions_sessions_and_watches_keep_a_node_within_its_bound(tmp_path):
    names = "v1.KV/Get", "v1.KV/Txn", "Write sessions", "v1.Watch/Watch", "pb.KV/Range range"
    check(tmp_path, 1, [case for case in LARGE_CASES if case.name.endswith(names)], seconds=1.5)


@needs_linux
@pytest.mark.prove
@pytest.mark.processes
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("nodes", [1, 3])
def test_no_method_takes_a_node_beyond_its_bound(tmp_path, nodes):
    check(tmp_path, nodes, [*UPLOADS, *CASES], seconds=3)
