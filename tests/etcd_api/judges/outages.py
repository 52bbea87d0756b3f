"""A Go program's watches and leases outlast changed roles, restarts and a minute's outage."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

from tests.etcd_api import go_build, shell, tools
from tests.etcd_api.nodes import Nodes, RaftstateNodes
from tests.etcd_api.trial import Trial
from tests.support.waiting import until

NEEDS = ("go", "etcdctl")
OUTAGE_S = 60
_PROGRAM = tools.FOLDER / "outlast"


def prepare() -> None:
    go_build.build_program(Path(__file__).parents[1] / "outlast.go", _PROGRAM)


class _EtcdUsers:
    password, root = "app", "etcdctl --user root:root"

    def __init__(self) -> None:
        shell.run("etcdctl role add app; etcdctl user add app:app; etcdctl user grant-role app app")
        for prefix in "app/", "other/":
            shell.run(f"etcdctl role grant-permission app readwrite {prefix} --prefix")

    def close(self) -> None:
        shell.run("etcdctl user add root:root; etcdctl user grant-role root root; etcdctl auth enable")

    def add_role(self) -> None:
        shell.run(f"{self.root} role add more; {self.root} user grant-role app more")

    def withdraw_other(self) -> None:
        shell.run(f"{self.root} role revoke-permission app other/ --prefix")


class _OurUsers:
    def __init__(self, nodes: RaftstateNodes) -> None:
        self._owner = f"--data '{nodes.cluster.nodes[0].data}'"
        self._run("role set app 'rw app/' 'rw other/'")
        self.password = json.loads(self._run("user add app --role app --json"))["token"]

    def _run(self, command: str) -> str:
        return shell.run(f"raftstate {command} {self._owner}")

    def close(self) -> None:
        self.root = (
            f"etcdctl --user root:{json.loads(self._run('user add root --role admin --json'))['token']}"
        )

    def add_role(self) -> None:
        self._run("role set more 'r more/'")
        self._run("user roles app app more")

    def withdraw_other(self) -> None:
        self._run("role set app 'rw app/'")


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        shell.point_etcdctl_at(nodes.endpoints)
        users = _OurUsers(nodes) if isinstance(nodes, RaftstateNodes) else _EtcdUsers()
        users.close()  # a client of 3.4 that has begun without users never sends a token
        program = shell.Program("outlast", f"{_PROGRAM} {','.join(nodes.endpoints)} app {users.password}")

        def said() -> list[str]:
            return [line for line in program.output().splitlines() if not line.startswith("{")]

        def goes_on(name: str, watches: tuple[str, ...] = ("watch", "strict watch")) -> None:
            with trial.test(f"watches and the lease outlast {name}"):
                shell.run(f"{users.root} put app/key '{name}'")
                for watch in watches:
                    ends = {f"{watch} sees {name}", f"{watch} has ended"}
                    until(lambda ends=ends: ends.intersection(said()), said)
                    assert said().count(f"{watch} sees {name}") == 1, said()
                assert "yes" in shell.run(f"{users.root} get app/alive")
                assert "lease has ended" not in said()

        until(lambda: program.output().count("has begun") == 3 and "renewed" in said(), said)
        users.add_role()
        goes_on("another role")
        users.withdraw_other()
        goes_on("the loss of a right to other keys")
        if not trial.on_etcd:  # etcd checks the rights only when a watch begins
            with trial.test("a watch ends with its right"):
                shell.run(f"{users.root} put other/key late")
                program.wait_for("other watch has ended")
                assert "permission denied" in program.output()
                assert "late" not in program.output()
        _restart_each(nodes)
        goes_on("a rolling restart")
        for victims in (0, 1), (1, 2):  # so that the program's node is once among them, and once not
            _outage(nodes, victims, OUTAGE_S if victims == (0, 1) else OUTAGE_S / 4)
            renewals = program.output().count("renewed")
            # On an etcd, a watch whose node has died ends when its next login fails.
            goes_on(f"an outage of nodes {victims[0]} and {victims[1]}", () if trial.on_etcd else ("watch",))
        with trial.test("renewals go on"):
            until(lambda: program.output().count("renewed") > renewals, program.output)
        program.kill()


def _restart_each(nodes: Nodes) -> None:
    for node in range(len(nodes.endpoints)):
        os.kill(nodes.pid(node), signal.SIGTERM)
        until(lambda node=node: nodes.pid(node) is None)
        nodes.restart(node)
        time.sleep(2)


def _outage(nodes: Nodes, victims: tuple[int, ...], seconds: float) -> None:
    for node in victims:
        nodes.kill(node)
    time.sleep(seconds)
    for node in victims:
        nodes.restart(node)
    time.sleep(2)
