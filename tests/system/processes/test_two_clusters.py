"""A member starts without its disk and founds a new cluster at its old address. No client writes to it."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import raftstate
from raftstate.config.folder import settings_of
from raftstate.supervisor import SERVE_COMMAND, LocalCluster, free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_clients_refuse_a_member_that_has_founded_a_cluster_of_its_own(tmp_path: Path) -> None:
    with (
        LocalCluster(tmp_path / "cluster", nodes=3, port=0) as cluster,
        raftstate.connect(cluster.url, timeout=30) as store,
    ):
        store.put("a", b"1")
        cluster_id = f"{store.members().cluster_id:016x}"
        lost = cluster.node(cluster.wait_for_leader())
        cluster.kill(lost.name)
        command = [*SERVE_COMMAND, "--json", "--data", str(tmp_path / "unmounted"), "--listen", lost.endpoint]
        with subprocess.Popen(
            [*command, "--peer", f"127.0.0.1:{free_ports(1)[0]}"],
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "RAFTSTATE_LISTEN_METRICS": "off"},
        ) as stranger:
            try:
                assert stranger.stdout is not None
                json.loads(stranger.stdout.readline())
                store.put("a", b"2")
                for _ in range(10):
                    # A client that begins at a good node never meets the stranger.
                    with (
                        raftstate.connect(cluster.url, timeout=30) as new,
                        suppress(raftstate.WrongClusterError),
                    ):
                        assert new.put("a", b"2", prev_kv=True).prev_kv.value == b"2"
                with (
                    raftstate.connect(cluster.url, timeout=30) as new,
                    pytest.raises(raftstate.WrongClusterError, match=f"{lost.endpoint}: cluster"),
                ):
                    new.members()
                with raftstate.connect(cluster.url, timeout=30, cluster=cluster_id) as told:
                    told.put("b", b"3")
                    assert [(pair.key, pair.value) for pair in store.range()] == [(b"a", b"2"), (b"b", b"3")]
                with raftstate.connect(lost.endpoint, timeout=30) as alone:
                    assert alone.range().count == 0
            finally:
                stranger.terminate()


@pytest.mark.gate
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_node_that_began_empty_at_a_members_address_refuses_clients(tmp_path: Path, name: str) -> None:
    with LocalCluster(tmp_path / "cluster", nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        lost = settings_of(cluster.node(name).data / "node.toml", {})
        cluster.kill(name)
        addresses = "--listen", lost.client_listener, "--peer", lost.peer_listener
        with subprocess.Popen(
            [*SERVE_COMMAND, "--json", "--data", str(tmp_path / "unmounted"), *addresses],
            stdout=subprocess.PIPE,
            env={**os.environ, "RAFTSTATE_LISTEN_METRICS": "off", "RAFTSTATE_LISTEN_STREAMS": "off"},
        ) as stranger:
            try:
                stranger.stdout.readline()
                with raftstate.connect(lost.client_listener, timeout=30) as store:
                    until(lambda: "of another one looks for it" in str(store.status()[0].alarms))
                    for call in (partial(store.get, "a"), partial(store.put, "a", b"1")):
                        with pytest.raises(raftstate.RaftstateError):
                            call(timeout=1)
            finally:
                stranger.terminate()
