"""Runs nodes in containers with docker compose and docker/compose.yml.

Anybody who can use docker can cut a node off from all others by disconnecting it from their network. To cut
single links, nftables rules are added in the network namespace of the connecting container, which only root
can do. Each node has its own peer port, which identifies the link.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from cluster.image import DOCKER, IMAGE, docker, run
from cluster.interface import DiskReads, Link, around
from raftstate._connect import connect
from raftstate.admin.local_directory import ETCD_MODES, EtcdMode
from raftstate.config.settings import METRICS_PORT_OFFSET, STREAMS_PORT_OFFSET
from raftstate.errors import FailedPreconditionError, NoLeaderError
from raftstate.supervisor import free_ports

HOST = "127.0.0.1"
PEER_PORTS = {"n1": 7101, "n2": 7102, "n3": 7103}
"""The ports on which compose.yml lets the nodes reach each other."""
START_TIMEOUT_S = 120.0
"""Limit for a start that hangs. Normally it takes some seconds."""
STOP_TIMEOUT_S = 30
LOOK_S = 2.0
LOG_TAIL_LINES = 15
TABLE = "inet raftstate_cuts"
_KINDS = {
    "container": (["ls", "--all"], ["rm", "--force"]),
    "network": (["ls"], ["rm"]),
    "volume": (["ls"], ["rm"]),
}
"""What a project consists of, with docker's commands to list and to remove it. Containers must go first."""


class _Cuts(NamedTuple):
    """The links of a node that are cut: all of them (`is_alone`), or only those to some nodes
    (`undialled`)."""

    is_alone: bool
    undialled: frozenset[str]


class NodePorts(NamedTuple):
    """The ports of a node on this machine."""

    client: int
    metrics: int
    stream: int


def choose_ports(first: int = 0, *, json_offset: int = 0) -> dict[str, NodePorts]:
    """Return the ports of each node.

    Args:
        first: n1's client port. The other ports follow from it, as for local nodes. 0: use free ports.
        json_offset: with free ports, the port this far above each client port is free, too.
    """
    if not first:
        return {name: NodePorts(*free_ports(1, offset=json_offset), *free_ports(2)) for name in PEER_PORTS}
    return {
        name: NodePorts(port, port + METRICS_PORT_OFFSET, port + STREAMS_PORT_OFFSET)
        for port, name in enumerate(PEER_PORTS, first)
    }


def port_variables(nodes: Mapping[str, NodePorts]) -> dict[str, str]:
    """Return the variables that give these ports to compose.yml and compose.host.yml."""
    variables = {}
    for name, ports in nodes.items():
        variables[f"{name.upper()}_PORT"] = str(ports.client)
        variables[f"{name.upper()}_METRICS_PORT"] = str(ports.metrics)
        variables[f"{name.upper()}_STREAM_PORT"] = str(ports.stream)
    return variables


class DockerNodes:
    """Implements `interface.Cluster`. Methods for which containers are unsuitable raise an error.

    Args:
        project: name that separates the containers, networks and volumes of different clusters.
        port: the first node's port on this machine. The others follow it. 0: use free ports.
        image: the image of the nodes, until they are upgraded to `IMAGE`.
        etcd: whether the nodes serve etcd's API.
        keeps_data: `close` removes only the containers, and not their volumes.
    """

    def __init__(
        self,
        project: str,
        *,
        port: int = 0,
        image: str = IMAGE,
        etcd: EtcdMode = "off",
        keeps_data: bool = False,
    ) -> None:
        self._keeps_data = keeps_data
        self._etcd = etcd
        self._json_offset = ETCD_MODES[etcd].etcd_json_offset
        self._project = project
        self._ports = choose_ports(port, json_offset=self._json_offset)
        self._image = image
        self._cuts: set[Link] = set()
        self._paused: set[str] = set()
        self._filtered: set[str] = set()
        """Nodes with nftables rules."""

    @property
    def endpoints(self) -> Mapping[str, str]:
        """Name -> host:port for clients on this machine."""
        return {name: f"{HOST}:{ports.client}" for name, ports in self._ports.items()}

    @property
    def faults_by(self) -> str:
        """The tool that cuts links."""
        return "docker's networks, and nftables for single links"

    def start(self) -> None:
        """Start all nodes, and wait until a leader serves."""
        try:
            self._compose(self._image, "up", "--detach")
            for name in self._ports:
                self._wait_until_serving(name)
            with connect(",".join(self.endpoints.values()), timeout=START_TIMEOUT_S) as client:
                client.get(b"raftstate")  # a leader only answers this after committing in its term
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Remove all nodes, and their data unless that is kept."""
        for name in sorted(self._paused):
            if self._pid(name):
                self.resume(name)  # otherwise the stop signal would wait until they resume
        volumes = () if self._keeps_data else ("--volumes",)
        self._compose(self._image, "down", *volumes, "--timeout", str(STOP_TIMEOUT_S))
        self._cuts.clear()

    def stop(self, name: str) -> None:
        """Stop a node with SIGTERM."""
        docker("stop", "--time", str(STOP_TIMEOUT_S), self._running(name))

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL."""
        docker("kill", self._running(name))

    def restart(self, name: str) -> None:
        """Restart a node that was stopped or killed, and wait until it serves."""
        container = self._stopped(name)
        self._paused.discard(name)
        cuts = self._cuts_of(name)
        # The nftables rules vanished with the node's last process. Block everything until they are restored.
        self._connect(name, wanted=not cuts.is_alone and not cuts.undialled)
        docker("start", container)
        if cuts.undialled:
            self._apply(name, cuts)
        self._wait_until_serving(name)

    def pause(self, name: str) -> None:
        """Pause a node's process."""
        # This is not `docker pause`, which fails if the machine's control groups can't freeze.
        docker("kill", "--signal=STOP", self._running(name))
        self._paused.add(name)

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        docker("kill", "--signal=CONT", self._running(name))
        self._paused.discard(name)

    def wipe(self, name: str) -> None:
        """Delete the data of a stopped node."""
        container = self._stopped(name)
        image = docker("inspect", "--format={{.Config.Image}}", container).strip()
        docker("rm", container)
        docker("volume", "rm", f"{self._project}_{name}")
        self._make(name, image)

    def upgrade(self, name: str) -> None:
        """Stop a node, and restart it with the newest image."""
        self.stop(name)
        self._make(name, IMAGE)
        self.restart(name)

    def cut(self, links: Iterable[Link]) -> None:
        """Block these links."""
        self._change_cuts(self._cuts.union(links))

    def heal(self) -> None:
        """Undo all cuts."""
        self._change_cuts(set())

    def slow(self, links: Iterable[Link], latency_ms: int, jitter_ms: int) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError(
            "links can only be slowed down between local nodes, not between containers"
        )

    def add(self, name: str) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError("nodes can only be added to a local cluster, not to one in containers")

    def remove(self, name: str) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError("a cluster in containers has no added nodes that could be removed")

    def shift_clock(self, name: str, seconds: float) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError(
            "containers share the machine's clock; only a local node's clock can be shifted"
        )

    def delay_syncs(self, name: str, seconds: float) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError("only the syncs of local nodes can be delayed")

    def chill_disk(self, name: str, reads_per_s: int) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError("only the disks of local nodes can be made cold")

    def disk_reads(self, name: str) -> DiskReads:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError("only the reads of local nodes are counted")

    def heal_disks(self) -> None:
        """Do nothing, because the disks of containers get no faults."""

    def cut_power(self) -> None:
        """Raise FailedPreconditionError: containers don't support this."""
        raise FailedPreconditionError(
            "containers share the machine's disk; only the power of local nodes can be cut"
        )

    def logs(self, name: str) -> str:
        """Return the output of a node."""
        return run(["docker", "logs", self._container(name)], with_errors=True)

    # -- links

    def _change_cuts(self, cuts: set[Link]) -> None:
        before = {name: self._cuts_of(name) for name in self._ports}
        former, self._cuts = self._cuts, cuts
        after = {name: self._cuts_of(name) for name in self._ports}
        if any(each.undialled for each in after.values()) and (os.geteuid() != 0 or not shutil.which("nft")):
            self._cuts = former
            raise FailedPreconditionError(
                "only root can cut single links between containers, and needs nftables for it; you can cut a"
                " node off from all others"
            )
        for name, wanted in after.items():
            if wanted != before[name] and self._pid(name):
                self._apply(name, wanted)

    def _cuts_of(self, name: str) -> _Cuts:
        alone = {each for each in self._ports if self._cuts.issuperset(around(each, self._ports))}
        single = {link for link in self._cuts if alone.isdisjoint(link)}
        return _Cuts(name in alone, frozenset(other for dialling, other in single if dialling == name))

    def _apply(self, name: str, cuts: _Cuts) -> None:
        """Apply exactly these cuts to a running node."""
        if cuts.undialled or name in self._filtered:
            self._filtered.add(name)
            rules = [f"table {TABLE}", f"delete table {TABLE}"]  # the first creates a missing one
            if cuts.undialled:
                ports = ", ".join(str(PEER_PORTS[other]) for other in sorted(cuts.undialled))
                hook = "type filter hook output priority filter"
                rules.append(f"table {TABLE} {{\nchain out {{\n{hook}\ntcp dport {{ {ports} }} drop\n}}\n}}")
            nft = ["nsenter", f"--target={self._pid(name)}", "--net", "nft", "--file", "-"]
            run(nft, told="\n".join([*rules, ""]))
        self._connect(name, wanted=not cuts.is_alone)

    def _connect(self, name: str, *, wanted: bool) -> None:
        """Connect a node to the nodes' network, or disconnect it."""
        container, network = self._container(name), f"{self._project}_peers"
        told = "{{range $name, $_ := .NetworkSettings.Networks}}{{println $name}}{{end}}"
        if (network in docker("inspect", f"--format={told}", container).split()) == wanted:
            return
        if wanted:
            docker("network", "connect", f"--alias=p{name[1:]}", network, container)
        else:
            docker("network", "disconnect", network, container)

    # -- containers

    def _compose(self, image: str, *arguments: str) -> None:
        settings = port_variables(self._ports)
        files = ["--project-name", self._project, "--file", str(DOCKER / "compose.yml")]
        files += ["--file", str(DOCKER / "compose.host.yml")]
        if self._etcd != "off":
            files += ["--file", str(DOCKER / f"compose.etcd-{self._etcd}.yml")]
        if self._json_offset:
            for name, ports in self._ports.items():
                settings[f"{name.upper()}_JSON_PORT"] = str(ports.client + self._json_offset)
        run([*compose_command(), *files, *arguments], settings={**settings, "RAFTSTATE_IMAGE": image})

    def _make(self, name: str, image: str) -> None:
        """Create the container of a node again, and its volume if that is missing."""
        self._compose(image, "up", "--no-start", "--no-deps", "--force-recreate", name)

    def _container(self, name: str) -> str:
        found = containers(self._project, name)
        if not found:
            raise FailedPreconditionError(f"there is no container of {name}")
        return found[0]

    def _pid(self, name: str) -> int:
        """Return the process id of a node; 0: it is not running."""
        return int(docker("inspect", "--format={{.State.Pid}}", self._container(name)))

    def _running(self, name: str) -> str:
        if not self._pid(name):
            raise FailedPreconditionError(f"{name} is not running")
        return self._container(name)

    def _stopped(self, name: str) -> str:
        if self._pid(name):
            raise FailedPreconditionError(f"{name} is running: stop it first")
        return self._container(name)

    def _wait_until_serving(self, name: str) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                with connect(self.endpoints[name], timeout=LOOK_S) as client:
                    client.status()
            except NoLeaderError:  # it does not answer yet
                if not self._pid(name):
                    break
                time.sleep(0.1)
            else:
                return
        tail = "\n".join(self.logs(name).splitlines()[-LOG_TAIL_LINES:])
        raise FailedPreconditionError(f"{name} does not serve. It logged:\n{tail}")


def containers(project: str, service: str) -> list[str]:
    """Return the ids of a service's containers, whether they run or not."""
    labels = {"project": project, "service": service}
    filters = [f"--filter=label=com.docker.compose.{key}={value}" for key, value in labels.items()]
    return docker("ps", "--all", "--quiet", *filters).split()


def left_behind(project: str) -> list[str]:
    """Return what still exists of a docker compose project."""
    return [each for kind in _KINDS for each in _listed(project, kind)]


def remove_project(project: str) -> None:
    """Remove a project's containers, networks and volumes, whichever compose files have made them."""
    for kind, (_, removing) in _KINDS.items():
        found = _listed(project, kind)
        if found:
            docker(kind, *removing, *found)


def _listed(project: str, kind: str) -> list[str]:
    label = f"--filter=label=com.docker.compose.project={project}"
    return docker(kind, *_KINDS[kind][0], "--quiet", label).split()


def compose_command() -> Sequence[str]:
    """Return the command of docker compose: docker's plugin, or the older program."""
    try:
        docker("compose", "version")
    except FailedPreconditionError:
        if shutil.which("docker-compose") is None:
            raise FailedPreconditionError(
                "docker compose is not installed: install docker's compose plugin, or docker-compose"
            ) from None
        return ["docker-compose"]
    return ["docker", "compose"]
