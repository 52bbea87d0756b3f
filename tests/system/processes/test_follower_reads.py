"""A program chooses the node that answers its reads, and each result names that node."""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import signal
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

import raftstate
from raftstate.cli.run.demo_store import show_replication
from raftstate.encryption.keyring import new_master_key
from raftstate.supervisor import LocalCluster
from tests.support.commands import Run

pytestmark = [pytest.mark.gate, pytest.mark.processes]

TIMEOUT_S = 60
AT_HOME = {"consistency": "session"}


@pytest.mark.parametrize("in_url", ["all nodes", "one node"])
def test_each_result_names_the_chosen_node(shared_cluster: LocalCluster, in_url: str) -> None:
    url = shared_cluster.url if in_url == "all nodes" else shared_cluster.endpoints[0]
    with raftstate.connect(url, timeout=TIMEOUT_S) as store:
        store.put("k", b"v")
        pairs = set()
        for node in store.status():
            store.read_from(node.endpoint)
            pair = store.get("k", **AT_HOME)
            bounded = store.get("k", consistency="bounded", if_stale="wait")
            empty = store.range(prefix="absent/", **AT_HOME)
            assert (pair.node_id, bounded.node_id, empty.node_id) == (node.node_id,) * 3
            pairs |= {pair, bounded}
        assert len(pairs) == 1
        with pytest.raises(raftstate.InvalidArgumentError, match="knows no node at 'n1'"):
            store.read_from("n1")
    with pytest.raises(raftstate.ClosedError):
        store.read_from(shared_cluster.endpoints[0])


def test_a_forked_child_keeps_the_choice(shared_cluster: LocalCluster) -> None:
    forking = multiprocessing.get_context("fork")
    answered = forking.SimpleQueue()
    with raftstate.connect(shared_cluster.url, timeout=TIMEOUT_S) as store:
        nodes = store.status() * 2  # a child that draws its node is seldom right six times
        for node in nodes:
            store.read_from(node.endpoint)
            child = forking.Process(target=lambda: answered.put(store.range(consistency="local").node_id))
            child.start()
            child.join()
            assert (child.exitcode, answered.get() if not child.exitcode else None) == (0, node.node_id)
    answered.close()


@pytest.mark.parametrize("owner", [None, "ann"])
def test_an_encrypted_result_names_its_node(tmp_path: Path, owner: str | None, monkeypatch) -> None:
    monkeypatch.setenv("RAFTSTATE_KEYS", new_master_key("first"))
    with raftstate.connect(f"embedded:{tmp_path}/store", timeout=TIMEOUT_S) as store:
        store.put("k", b"v", owner=owner)
        [node] = store.status()
        pair = store.get("k")
        assert (pair.node_id, store.range(prefix="k").node_id) == (node.node_id, node.node_id)


@pytest.mark.parametrize("command", ["get", "range"])
def test_the_command_shows_the_node_and_the_age_on_request(
    shared_cluster: LocalCluster, run: Run, command: str
) -> None:
    with raftstate.connect(shared_cluster.url, timeout=TIMEOUT_S) as store:
        store.put("k", b"v")
        follower = next(node for node in store.status() if node.role == "follower")
        store.read_from(follower.endpoint)
        store.get("k", **AT_HOME)  # now the follower has it
    keys = ["k", "l"] if command == "range" else ["k"]
    words = command, *keys, "--url", follower.endpoint, "--consistency", "bounded", "--if-stale", "wait"
    plain = run(*words)
    verbose = run(*words, "--verbose")
    assert (plain.err, verbose.out) == ("", plain.out)
    told = re.fullmatch(rf"answered by {follower.name} \(follower\); age at most (.*) ms\n", verbose.err)
    assert 0 < float(told[1]) <= 50
    assert json.loads(run(*words, "--json").out)["node_id"] == follower.node_id


def test_the_command_names_an_engine_that_has_no_nodes(run: Run, tmp_path: Path) -> None:
    url = "--url", f"sqlite:///{tmp_path}/state.db"
    run("put", "k", "v", *url)
    assert run("get", "k", "--verbose", *url) == (0, b"v", "answered by a SQLite file; age at most 0.0 ms\n")


def test_the_demo_writes_through_one_follower_and_reads_from_the_other(cluster: LocalCluster) -> None:
    leader = cluster.wait_for_leader()
    found = show_replication(cluster, leader, lambda _: None)
    assert {leader, found.written_through, found.read_from} == {"n1", "n2", "n3"}
    assert 0 < found.staleness_ms <= found.max_lag_ms == 50
    assert 0 <= found.lag_ms["p50"] <= found.lag_ms["p99"]
    with raftstate.connect(cluster.url, timeout=TIMEOUT_S) as store:
        [writer] = [node for node in store.status() if node.name == found.written_through]
    with build_opener(ProxyHandler({})).open(f"http://{writer.metrics_address}/metrics") as page:
        forwarded = re.search(rb"(?m)^raftstate_server_proposals_forwarded_total (.*)", page.read())
    assert float(forwarded[1]) >= 1


def test_the_demo_waits_for_a_follower_that_is_slow_at_first(cluster: LocalCluster) -> None:
    leader = cluster.wait_for_leader()
    reader = [node for node in cluster.nodes if node.name != leader][1]
    os.kill(reader.pid, signal.SIGSTOP)
    try:
        found = show_replication(cluster, leader, lambda _: os.kill(reader.pid, signal.SIGCONT))
    finally:
        os.kill(reader.pid, signal.SIGCONT)
    assert found.read_from == reader.name
