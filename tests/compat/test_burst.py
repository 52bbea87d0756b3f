"""Folders whose nodes a burst of transactions has ended: see `burst.py`. 0.6.0 needs 4 GB for its own."""

import re
import sys
from pathlib import Path

import pytest

import raftstate
from raftstate.supervisor import LocalCluster, free_ports
from tests.compat import held
from tests.compat.burst import VALUE
from tests.compat.releases import FOLDER

TRANSACTIONS = 212
"""This many are in the log, as 0.6.0 counts them. One entry has 144."""


def unpack(release, tmp_path):
    folder = held.unpack(FOLDER / release / "burst.tar.xz", tmp_path)
    settings = folder / "n1" / "node.toml"
    settings.write_text(re.sub(r":\d{4,5}\b", lambda _: f":{free_ports(1)[0]}", settings.read_text()))
    return folder


@pytest.mark.prove
@pytest.mark.processes
def test_a_node_that_a_burst_of_pops_has_ended_opens_whole(tmp_path):
    """Its sessions store 1.2 GB of answers from one entry, so this takes about 700 MB."""
    folder = unpack("708c6cac", tmp_path)
    with LocalCluster(folder) as cluster, raftstate.connect(cluster.url, timeout=200) as store:
        assert (store.get("count").version, store.get("model").value) == (300, VALUE)


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="it reads the node's memory from /proc")
def test_a_node_that_a_burst_has_ended_opens_whole_in_little_memory(tmp_path):
    folder = unpack("445a29ab", tmp_path)
    with LocalCluster(folder) as cluster, raftstate.connect(cluster.url, timeout=200) as store:
        assert (store.get("count").version, store.get("model").value) == (TRANSACTIONS, VALUE)
        status = Path(f"/proc/{cluster.nodes[0].pid}/status").read_text()
    assert int(status.split("VmHWM:")[1].split()[0]) < 430_000  # in kB, with mapped files
