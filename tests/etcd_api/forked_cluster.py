"""A cluster whose nodes are forks of a process that has imported raftstate already.

etcd's tests start some 500 nodes, and imports would take most of their time. Some also expect a node to
restart before a lease of three seconds ends.
"""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import chdir
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerProcess
from pathlib import Path

from raftstate.cli import main
from raftstate.supervisor import LocalCluster
from tests.etcd_api import tools

_PRELOADED = [
    "raftstate.cli.app",
    "raftstate.cli.run.serve",
    "raftstate.server.app.auto_recover",
    "raftstate.server.rpc.etcd.gateway",
    "raftstate.server.rpc.etcd.serving",
    # Each fork imports the main module again.
    "tests.etcd_api.nodes",
    __name__,
]


class ForkedCluster(LocalCluster):
    """Call `start_fork_server` first. The nodes need no lifeline, because they end with the namespace."""

    def _spawn(self, name: str, command: Sequence[str] | None = None) -> int:
        node = self.node(name)
        options = ["--config", str(node.data / "node.toml")]
        if not self._directory.has_run_before:
            options.append("--bootstrap")
        ours, theirs = multiprocessing.Pipe(duplex=False)
        with ours, theirs:
            self._processes[name] = _Fork(target=_serve, args=(options, node.log, theirs))
            self._processes[name].start()
            return os.dup(ours.fileno())


class _Fork(ForkServerProcess):
    """Has the methods of `subprocess.Popen` that `LocalCluster` calls."""

    returncode = ForkServerProcess.exitcode

    def poll(self) -> int | None:
        return self.exitcode

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def wait(self, timeout: float | None = None) -> int:
        self.join(timeout)
        if self.exitcode is None:
            raise subprocess.TimeoutExpired(self.name, timeout)
        return self.exitcode


def start_fork_server() -> None:
    forkserver.set_forkserver_preload(_PRELOADED)
    with chdir(tools.ROOT):  # there it finds the package `tests`
        forkserver.ensure_running()


def _serve(options: list[str], log: Path, ready: Connection) -> None:
    os.setsid()  # as in `LocalCluster`
    with log.open("ab") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    with ready:
        sys.argv = ["raftstate", "serve", *options, "--ready-fd", str(os.dup(ready.fileno()))]
    main()
