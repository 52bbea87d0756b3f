"""The integration tests of aetcd, a Python client that speaks gRPC."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from raftstate._util.address import split_address
from tests.etcd_api import tools
from tests.etcd_api.python_suite import run_suite
from tests.etcd_api.trial import Trial
from tests.integrations import __main__ as integrations

NEEDS = ("etcdctl",)


def prepare() -> None:
    tools.install_python_packages()
    integrations.FOLDER.mkdir(exist_ok=True)
    _source()


def run(trial: Trial) -> None:
    shutil.copytree(_source() / "tests", "tests")
    with trial.nodes() as nodes:
        host, port = split_address(nodes.endpoints[0])
        # Two tests assume the port and the members' names of aetcd's own test cluster.
        _replace("test_auth.py", "Client(", f"Client(host={host!r}, port={port},")
        _replace("test_cluster.py", "startswith('pifpaf')", "isalnum()")
        os.environ["TEST_ETCD_HTTP_URL"] = f"http://{host}:{port}"
        run_suite(trial, "tests/integration", "--with-cluster", "--asyncio-mode=auto")


def _source() -> Path:
    """Return the folder of aetcd's source. Only the first call downloads it."""
    return integrations.fetch(tools.PYTHON, "aetcd")


def _replace(file: str, old: str, new: str) -> None:
    path = Path("tests/integration", file)
    path.write_text(path.read_text().replace(old, new))
