"""Three nodes of raftstate or etcd, which can be stopped and restarted one by one."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Sequence
from contextlib import closing, redirect_stdout, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import raftstate
from bench.etcd_members import Members
from bench.fleet.etcd_program import EtcdProgram
from bench.fleet.program import Program, RaftstateProgram, Target
from bench.fleet.tasks import STORE_ERRORS, Tasks
from bench.systems import OURS, etcd
from chaos.errors import UnavailableError
from raftstate.cli.cluster import certs
from raftstate.pb.etcd import rpc_pb2
from raftstate.supervisor import LocalCluster

ETCD, NODES = "etcd", 3


class Leader(NamedTuple):
    """A node that says that it leads. Nodes are numbered from 0."""

    term: int
    node: int
    log_index: int


class Cluster(Protocol):
    """A cluster on loopback."""

    def start(self) -> Target:
        """Start all nodes. With TLS, also add a user."""

    def pids(self) -> dict[int, int]:
        """Return the process id of each running node."""

    def stop(self, node: int, how: signal.Signals) -> None:
        """Send a signal to a node, and wait for its end."""

    def restart(self, node: int) -> None:
        """Start a stopped node."""

    async def leaders(self, program: Program) -> list[Leader]:
        """Return the nodes that say that they lead. `program`: a client of this cluster."""

    def close(self) -> None:
        """Kill all nodes."""


def connect(target: Target, tasks: Tasks) -> Program:
    """Return a new program. It connects at its first call."""
    return EtcdProgram(target, tasks) if target.system == ETCD else RaftstateProgram(target, tasks)


def make_cluster(system: str, folder: Path, command: Sequence[str], has_tls: bool) -> closing[Cluster]:
    """Return a cluster that is not started yet. `command` runs a node."""
    tls = None
    if has_tls:
        with redirect_stdout(None):
            certs.init(folder / "certs")
            certs.issue("node", ["127.0.0.1"], folder / "certs")
        tls = folder / "certs" / "node"
    return closing(_Etcd(folder, command, tls) if system == ETCD else _Raftstate(folder, command, tls))


class _Raftstate:
    def __init__(self, folder: Path, command: Sequence[str], tls: Path | None) -> None:
        self._cluster = LocalCluster(folder / "nodes", nodes=NODES, port=0, tls=tls, command=command)
        self._names = [node.name for node in self._cluster.nodes]

    def start(self) -> Target:
        cluster = self._cluster
        cluster.start()
        cluster.wait_for_leader()
        if cluster.tls is None:
            return Target(OURS, cluster.endpoints)
        owner = next(cluster.nodes[0].data.rglob("owner-token")).read_text().strip()
        with raftstate.connect(cluster.endpoints[0], tls=cluster.tls, token=owner) as store:
            return Target(OURS, cluster.endpoints, str(cluster.tls), store.add_user("fleet", ["admin"]))

    def pids(self) -> dict[int, int]:
        return {number: node.pid for number, node in enumerate(self._cluster.nodes) if node.pid}

    def stop(self, node: int, how: signal.Signals) -> None:
        self._cluster.kill(self._names[node], how, timeout_s=60)

    def restart(self, node: int) -> None:
        self._cluster.restart(self._names[node])

    async def leaders(self, program: Program) -> list[Leader]:
        assert isinstance(program, RaftstateProgram)
        return [
            Leader(node.term, self._names.index(node.name), node.last_log_index)
            for node in await program.store.status()
            if node.role == "leader"
        ]

    def close(self) -> None:
        self._cluster.stop(timeout_s=0)


class _Etcd:
    def __init__(self, folder: Path, command: Sequence[str], tls: Path | None) -> None:
        options = (*etcd.QUIET, "--client-cert-auth") if tls else etcd.QUIET
        self._members = Members([folder / f"n{node}" for node in range(NODES)], (*command, *options), tls)
        self._target = Target(ETCD, self._members.addresses, str(tls) if tls else None)

    def start(self) -> Target:
        self._members.start_all()
        if self._target.tls:
            # The user is the name in the certificate, which spares etcd the slow hash of a password.
            self._control("role", "add", "root")
            for user in ("root", "node"):
                self._control("user", "add", user, "--no-password")
                self._control("user", "grant-role", user, "root")
            self._control("auth", "enable")
        return self._target

    def pids(self) -> dict[int, int]:
        return {node: process.pid for node, process in self._members.processes.items()}

    def stop(self, node: int, how: signal.Signals) -> None:
        self._members.stop(node, how)

    def restart(self, node: int) -> None:
        self._members.start(node)

    async def leaders(self, program: Program) -> list[Leader]:
        found = []
        for node in self.pids():
            member = EtcdProgram(self._target._replace(addresses=[self._target.addresses[node]]), Tasks())
            with suppress(*STORE_ERRORS):  # a member that starts or stops is no leader
                answer = await member.call("Maintenance/Status", rpc_pb2.Empty(), 1)
                status = rpc_pb2.StatusResponse.FromString(answer)
                if status.leader == status.header.member_id:
                    found.append(Leader(status.header.raft_term, node, status.raftIndex))
            await member.close()
        return found

    def close(self) -> None:
        self._members.close()

    def _control(self, *words: str) -> None:
        tls = self._target.tls
        options = [f"--endpoints=https://{self._target.addresses[0]}", f"--cacert={tls}/ca.crt"]
        options += [f"--cert={tls}/tls.crt", f"--key={tls}/tls.key"]
        options += [f"--{kind}-timeout={etcd.START_TIMEOUT_S:g}s" for kind in ("dial", "command")]
        done = subprocess.run(["etcdctl", *options, *words], capture_output=True, text=True, check=False)
        if done.returncode:
            raise UnavailableError(f"etcdctl {' '.join(words)} failed: {done.stderr.strip()}")
