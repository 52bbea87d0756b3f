"""Planned restarts cost a Go program with 32 writers no watch, and no put that it can't send again.

The counts of each kind of restart, by error, are in counts.json beside the logs.
"""

from __future__ import annotations

import json
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.etcd_api import go_build, shell, tools
from tests.etcd_api.nodes import Nodes
from tests.etcd_api.trial import Trial
from tests.support.waiting import until

NEEDS = ("go",)
FOLLOWER, LEADER, ALL = "a follower", "the leader", "all nodes"
_PROGRAM = tools.FOLDER / "restarted"
_RECONNECT_S = 1.5
"""Go's client dials a node again after a second. A node that it doesn't use has nothing to finish."""

Counts = dict[str, dict[str, int]]
"""What was counted -> the error, or "" -> how often."""


def prepare() -> None:
    go_build.build_program(Path(__file__).parents[1] / "restarted.go", _PROGRAM)


def run(trial: Trial) -> None:
    measured = {}
    for kind in FOLLOWER, LEADER, ALL:
        if re.search(trial.match, kind):
            measured[kind] = _measure(trial, kind)
            Path("counts.json").write_text(json.dumps(measured, indent=2))
            _judge(trial, kind, measured[kind])


def _measure(trial: Trial, kind: str) -> Counts:
    with trial.nodes() as nodes:
        program = shell.Program(kind.replace(" ", "-"), f"{_PROGRAM} {','.join(nodes.endpoints)}")
        program.wait_for("running")
        for number in range(trial.restarts):
            time.sleep(_RECONNECT_S)
            leader = nodes.leader()
            victims = {FOLLOWER: [(leader + 1 + number % 2) % 3], LEADER: [leader], ALL: [0, 1, 2]}
            _restart(nodes, victims[kind])
            trial.show_progress()
        nodes.leader()
        program.process.communicate()
        assert program.process.returncode == 0, program.output()[-1_000:]
    return json.loads(re.findall(r"(?m)^counts: (.*)", program.output())[0])


def _restart(nodes: Nodes, victims: list[int]) -> None:
    for node in victims:
        os.kill(nodes.pid(node), signal.SIGTERM)
    until(lambda: not any(map(nodes.pid, victims)), "a node doesn't stop")
    with ThreadPoolExecutor() as pool:  # an etcd serves only once it has a leader
        list(pool.map(nodes.restart, victims))


def _judge(trial: Trial, kind: str, counts: Counts) -> None:
    forbidden = ["wrong puts", "wrong events", "watches that ended for good"]
    if kind != ALL:  # without a majority, a node can't learn the outcome of an open put
        forbidden.append("failed puts that are stored")
    for what in forbidden:
        with trial.test(f"restarts of {kind} leave no {what}"):
            assert what not in counts, counts[what]
    puts, watches, failed, stored = (
        sum(counts.get(what, {}).values())
        for what in ("puts", "watches", "failed puts", "failed puts that are stored")
    )
    trial.report(
        f"most puts succeed during restarts of {kind}",
        "passed" if failed < puts / 2 else "failed",
        f"{trial.restarts} restarts, {watches:,} watches, {puts:,} puts; {failed:,} failed, of which"
        f" {stored:,} are stored",
    )
