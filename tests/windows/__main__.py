"""Runs the tests for Windows under Wine, with three nodes and a PostgreSQL on Linux.

Arguments go to pytest.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from raftstate.cli._shared.common import interrupted_once
from raftstate.supervisor import LocalCluster
from tests.support.postgres_server import PostgresServer
from tests.windows.wine import PYTHON, ROOT, wine


def main() -> int:
    with (
        interrupted_once(),
        wine() as environment,
        TemporaryDirectory() as folder,
        LocalCluster(Path(folder), port=0) as cluster,
        PostgresServer() as postgres,
    ):
        cluster.wait_for_leader()
        environment |= {"TEST_CLUSTER_URL": cluster.url, "TEST_POSTGRES_URL": postgres.new_url()}
        command = ["wine", PYTHON, "-m", "pytest", "-q", "-o", "testpaths=tests/windows", *sys.argv[1:]]
        # Under Wine, Python does not start if one of its streams is a file of Linux. Pipes work.
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, cwd=ROOT, env=environment, **pipes) as tests:
            while output := tests.stdout.read1():
                sys.stdout.buffer.write(output)
                sys.stdout.flush()
        return tests.returncode


if __name__ == "__main__":
    sys.exit(main())
