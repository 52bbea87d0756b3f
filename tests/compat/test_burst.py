"""A folder that 0.6.0 needs 4 GB to open: see `burst.py`."""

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


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="it reads the node's memory from /proc")
def test_a_node_that_a_burst_has_ended_opens_whole_in_little_memory(tmp_path):
    folder = held.unpack(FOLDER / "445a29ab" / "burst.tar.xz", tmp_path)
    settings = folder / "n1" / "node.toml"
    settings.write_text(re.sub(r":\d{4,5}\b", lambda _: f":{free_ports(1)[0]}", settings.read_text()))
    with LocalCluster(folder) as cluster, raftstate.connect(cluster.url, timeout=200) as store:
        assert (store.get("count").version, store.get("model").value) == (TRANSACTIONS, VALUE)
        status = Path(f"/proc/{cluster.nodes[0].pid}/status").read_text()
    assert int(status.split("VmHWM:")[1].split()[0]) < 430_000  # in kB, with mapped files
