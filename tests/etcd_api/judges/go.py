"""etcd's own integration tests. Each runs in a process of its own, and asks this module for new nodes."""

from __future__ import annotations

import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from tests.etcd_api import go_build
from tests.etcd_api.forked_cluster import ForkedCluster, start_fork_server
from tests.etcd_api.nodes import etcd_nodes, raftstate_nodes
from tests.etcd_api.trial import Trial

NEEDS = ("go",)
prepare = go_build.build


def run(trial: Trial) -> None:
    start_fork_server()
    tests = [
        f"{suite}.{function}"
        for suite in go_build.SUITES
        for function in subprocess.check_output(
            [go_build.binary(suite), "-test.list=^Test"], text=True
        ).split()
    ]
    with ThreadPoolExecutor(trial.jobs) as pool:
        list(pool.map(lambda test: _run_test(trial, test), filter(re.compile(trial.match).search, tests)))


def _run_test(trial: Trial, test: str) -> None:
    suite, function = test.split(".")
    command = [go_build.binary(suite), "-test.v", f"-test.run=^{function}$", "-test.timeout=10m"]
    ours, theirs = socket.socketpair()
    log = Path(f"{test}.log")
    with theirs, log.open("wb") as file:
        process = subprocess.Popen(command, stdin=theirs, stdout=file, stderr=file)
    with process, ours:
        _serve(trial, test, ours)
    output = log.read_text(errors="replace")
    if process.returncode == 0 and f"--- PASS: {function} " in output:
        trial.report(test, "passed")
    else:
        messages = re.findall(r"(?m)^ +\w+\.go:\d+: .*|^panic: .*", output)
        trial.report(test, "failed" if process.returncode else "skipped", " ".join(messages) or output)


def _serve(trial: Trial, test: str, connection: socket.socket) -> None:
    """Answer each line from cluster.go with a line, until the test ends. It has one cluster at a time."""
    new_nodes = etcd_nodes if trial.on_etcd else partial(raftstate_nodes, kind=ForkedCluster)
    # A test may end before it has read an answer.
    with ExitStack() as running, connection.makefile() as requests, suppress(ConnectionError):
        for request in requests:
            answer = ""
            match request.split():
                case ["start", count]:
                    running.close()
                    nodes = running.enter_context(new_nodes(int(count), trial.folder / f"{test}.nodes.log"))
                    answer = " ".join(nodes.endpoints)
                case ["kill", node]:
                    nodes.kill(int(node))
                case ["restart", node]:
                    nodes.restart(int(node))
                case ["leader"]:
                    answer = str(nodes.leader())
                case _:
                    raise ValueError(f"unknown request: {request}")
            connection.sendall(f"{answer}\n".encode())
