"""The locks and elections of etcd's Go client and of our Python client exclude each other."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager
from pathlib import Path

import raftstate
from tests.etcd_api import go_build, shell, tools
from tests.etcd_api.trial import Trial
from tests.support.waiting import until

NEEDS = ("go",)
LEASE_IDS = {"a long": 0x7123456789ABCDEF, "a short": 0xABC, "a negative": -0xABC}
_PROGRAM = tools.FOLDER / "contender"
_TO_OVERTAKE_S = 0.5
"""How long the Go program gets to take what is held."""


def prepare() -> None:
    go_build.build_program(Path(__file__).parents[1] / "contender.go", _PROGRAM)


def run(trial: Trial) -> None:
    with trial.nodes() as nodes, raftstate.connect(nodes.url, timeout=30) as store:
        for kind in "lock", "election":
            for what, lease_id in LEASE_IDS.items():
                name = f"{kind}{lease_id}"
                command = f"{_PROGRAM} {nodes.endpoints[0]} {kind} {name} {lease_id}"
                with trial.test(f"Python waits for Go's {kind} with {what} lease id"):
                    _go_holds(store, kind, name, command)
                with trial.test(f"Go with {what} lease id waits for Python's {kind}"):
                    _python_holds(store, kind, name, command)


def _take_now(store: raftstate.Client, kind: str, name: str) -> AbstractContextManager[object]:
    if kind == "lock":
        return store.lock(name, timeout=0)
    return store.election(name).campaign(b"python", timeout=0)


def _go_holds(store: raftstate.Client, kind: str, name: str, command: str) -> None:
    program = shell.Program(f"{name}-holds", command)
    try:
        program.wait_for("holding")
        with _take_now(store, kind, name):
            raise AssertionError("both hold it")
    except raftstate.WaitTimeoutError:
        leader = store.election(name).leader()
        assert leader is not None
        assert leader.value == (b"go" if kind == "election" else b""), leader
    finally:
        program.process.communicate()


def _python_holds(store: raftstate.Client, kind: str, name: str, command: str) -> None:
    with _take_now(store, kind, name):
        program = shell.Program(f"{name}-waits", command)
        until(lambda: len(store.range(prefix=f"{name}/")) == 2, program.output)
        time.sleep(_TO_OVERTAKE_S)
        output = program.output()
    program.wait_for("holding")
    program.process.communicate()
    assert "holding" not in output, "both hold it"
