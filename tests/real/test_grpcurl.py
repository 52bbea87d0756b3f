"""A user explores a node with grpcurl."""

import json
import shutil
import subprocess

import pytest

from raftstate.testing import LocalCluster


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("grpcurl"), reason="grpcurl is missing; conda-forge has it in grpcurl")
def test_it_describes_each_method_that_it_lists_and_stores_a_key(tmp_path):
    def grpcurl(*words, options=()):
        command = ["grpcurl", "-plaintext", *options, cluster.endpoints[0], *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout

    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        methods = [
            method for service in grpcurl("list").split() for method in grpcurl("list", service).split()
        ]
        assert "raftstate.v1.KV.Put" in methods
        for method in methods:
            assert f"{method} is a method" in grpcurl("describe", method)
        grpcurl("raftstate.v1.KV/Put", options=("-d", '{"key": "aw==", "value": "dg=="}'))
        found = grpcurl("raftstate.v1.KV/Get", options=("-d", '{"key": "aw=="}'))
        assert json.loads(found)["kv"]["value"] == "dg=="
