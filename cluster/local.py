"""Runs nodes as local processes, with a proxy for each direction between two nodes.

If the folder already has a cluster, it is resumed, as with `raftstate dev`.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from cluster.balancer import balancer, hidden, wait_until_hidden
from cluster.disks import cold_reads, count_reads, delayed_syncs
from cluster.interface import DiskReads, Link
from cluster.power import PowerCutDisk
from cluster.shifted import shift
from cluster.toxiproxy import Proxies
from raftstate._connect import connect
from raftstate._util.permissions import make_folder
from raftstate.admin.local_directory import EtcdMode
from raftstate.config.sources import load_settings
from raftstate.errors import FailedPreconditionError, IndefiniteError
from raftstate.supervisor import SERVE_COMMAND, LocalCluster, free_ports

HOST = "127.0.0.1"
LATER = ("n4", "n5", "n6")
"""The names of nodes that can be added."""
CHANGE_TIMEOUT_S = 30.0
"""Limit for a membership change, which may have to wait for an election."""
DISK_MEGABYTES = 4096
SHIFTED_COMMAND = (sys.executable, "-m", "cluster.shifted", "serve")


class LocalServices:
    """Implements `interface.Cluster`.

    Args:
        folder: contains the nodes' directories.
        nodes: the number of nodes; None: as many as exist, or three.
        port: the first node's port. The others follow it. 0: use free ports; None: keep the existing ports,
            or use 7001 and up.
        command: runs a node until it is upgraded.
        power: whether its power can be cut, and its reads limited. Then all data are on a separate disk, if
            this user can mount one.
        clocks: whether clocks can be shifted.
        behind: the kind of load balancer that hides the nodes; None: there is none.
        tuned: see `balancer.balancer`.
        etcd: see `LocalCluster`.
    """

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int | None = None,
        port: int | None = 0,
        command: Sequence[str] = SERVE_COMMAND,
        power: bool = False,
        clocks: bool = False,
        behind: str | None = None,
        tuned: bool = True,
        etcd: EtcdMode | None = None,
    ) -> None:
        self._behind, self._is_tuned = behind, tuned
        self.balancer = ""
        """The balancer's address, once it runs."""
        self._shifts = clocks
        command = SHIFTED_COMMAND if clocks else command
        self._opened = ExitStack()
        self._disk_faults = ExitStack()
        self._disk: PowerCutDisk | None = None
        if power and os.geteuid() == 0:
            make_folder(folder)
            self._disk = self._opened.enter_context(PowerCutDisk(folder, megabytes=DISK_MEGABYTES))
            folder = self._disk.folder / "cluster"
        self._cluster = LocalCluster(folder, nodes=nodes, port=port, command=command, etcd=etcd)
        self._command = command
        self._upgraded: set[str] = set()
        self._proxies: Proxies | None = None

    @property
    def names(self) -> Collection[str]:
        """The names of the nodes."""
        return [member.name for member in self._cluster.members]

    @property
    def endpoints(self) -> Mapping[str, str]:
        """Name -> host:port for clients."""
        return {member.name: member.client_address for member in self._cluster.members}

    @property
    def faults_by(self) -> str:
        """The tool that cuts links."""
        return self._links().kind

    def start(self) -> None:
        """Put proxies between the nodes, start all nodes, and wait until a leader serves."""
        [api_port] = free_ports(1)
        self._proxies = Proxies(api_port)
        try:
            self._put_proxies(self._proxies)
            if self._behind:
                running = balancer(self._behind, self._cluster, tuned=self._is_tuned)
                self.balancer = self._opened.enter_context(running)
            self._cluster.start()
            self._cluster.wait_for_leader()
            if self._behind:
                wait_until_hidden(self._cluster, self.balancer)
        except BaseException:
            self.close()
            raise

    def wait_for_leader(self) -> str:
        """Wait for a leader that answers reads, and return its name."""
        return self._cluster.wait_for_leader()

    def _put_proxies(self, proxies: Proxies) -> None:
        upstream = {member.name: member.peer_address for member in self._cluster.members}
        for node in self._cluster.nodes:
            name, file = node.name, node.data / "node.toml"
            listeners = dict(load_settings(file, {"name": name}).peer_addresses)
            if not listeners:
                # Include nodes that may be added later, since a node only reads its settings at its start.
                others = [other for other in dict.fromkeys((*upstream, *LATER)) if other != name]
                listeners = {
                    other: f"{HOST}:{port}"
                    for other, port in zip(others, free_ports(len(others)), strict=True)
                }
                lines = [f'{other} = "{address}"' for other, address in listeners.items()]
                with file.open("a") as settings:
                    settings.write("\n".join(["", "[peer_addresses]", *lines, ""]))
                    settings.flush()
                    os.fsync(settings.fileno())  # its disk may lose its power
            for other, listen in listeners.items():
                if other in upstream:
                    proxies.add((name, other), listen, upstream[other])

    def proxy_client(self, client: str) -> dict[str, str]:
        """Add a link from a client to each node, for `cut` and `slow`. Return each endpoint's proxy."""
        listeners = {}
        for (name, endpoint), port in zip(self.endpoints.items(), free_ports(len(self.names)), strict=True):
            listeners[endpoint] = f"{HOST}:{port}"
            self._links().add((client, name), listeners[endpoint], endpoint)
        return listeners

    def close(self) -> None:
        """Stop all nodes, and then the proxies."""
        self.heal_disks()
        for node in self._cluster.nodes:
            if node.pid is not None:
                os.kill(node.pid, signal.SIGCONT)  # a paused node would not handle the signal
        self._cluster.stop()
        if self._proxies is not None:
            self._proxies.close()
            self._proxies = None
        self._opened.close()

    def stop(self, name: str) -> None:
        """Stop a node with SIGTERM."""
        self._cluster.kill(name, signal.SIGTERM)

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL."""
        self._cluster.kill(name)

    def restart(self, name: str) -> None:
        """Restart a node that was stopped or killed."""
        command = SERVE_COMMAND if name in self._upgraded else self._command
        if not (self._cluster.node(name).data / "data").exists():
            command = (*command, "--bootstrap")  # it asks the others to replace it
        self._cluster.restart(name, command=command)

    def pause(self, name: str) -> None:
        """Pause a node's process."""
        os.kill(self.pid(name), signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        os.kill(self.pid(name), signal.SIGCONT)

    def wipe(self, name: str) -> None:
        """Delete the data of a stopped node."""
        node = self._cluster.node(name)
        if node.pid is not None:
            raise FailedPreconditionError(f"{name} is running: stop it first")
        shutil.rmtree(node.data / "data")

    def upgrade(self, name: str) -> None:
        """Stop a node, and restart it with the current code."""
        self.stop(name)
        self._upgraded.update((name, *LATER))
        self.restart(name)

    def cut(self, links: Iterable[Link]) -> None:
        """Block these links."""
        self._links().cut(links)

    def slow(self, links: Iterable[Link], latency_ms: int, jitter_ms: int) -> None:
        """Delay the traffic on these links."""
        self._links().slow(links, latency_ms, jitter_ms)

    def heal(self) -> None:
        """Undo all cuts and delays."""
        self._links().heal()

    def add(self, name: str) -> None:
        """Add a node to the cluster, and start it."""
        if name not in LATER:
            raise FailedPreconditionError(f"only {' and '.join(LATER)} can be added, not {name}")
        try:
            self._cluster.add_node(name, timeout_s=CHANGE_TIMEOUT_S, start=False)
        except IndefiniteError:
            self._leave(name)  # the settings that it needs were lost with the answer
            raise
        self._put_proxies(self._links())
        if self._behind:
            self._opened.enter_context(hidden(self._cluster, name))
        self.restart(name)

    def remove(self, name: str) -> None:
        """Remove an added node."""
        if name not in LATER:
            raise FailedPreconditionError(f"only {' and '.join(LATER)} can be removed, not {name}")
        self._leave(name)
        with suppress(FailedPreconditionError):  # it may have learned of its removal, and ended by itself
            self._cluster.kill(name)
        shutil.rmtree(self._cluster.node(name).data)
        self._cluster.members = [member for member in self._cluster.members if member.name != name]

    def _leave(self, name: str) -> None:
        """Remove a node from the members, if it is one."""
        with connect(self._cluster.url, timeout=CHANGE_TIMEOUT_S) as client:
            while name in {member.name for member in client.members()}:
                with suppress(IndefiniteError):  # the members show whether it was done
                    client.remove_members([name])

    def shift_clock(self, name: str, seconds: float) -> None:
        """Shift a node's time of day."""
        if not self._shifts:
            raise FailedPreconditionError("this cluster was started without support for shifted clocks")
        shift(self._cluster.node(name).data, seconds)

    def cut_power(self) -> None:
        """Cut the power of all nodes, and start them again."""
        if self._disk is None:
            raise FailedPreconditionError("power can't be cut: only root can mount a disk for it")
        self._disk.cut()
        for node in self._cluster.nodes:
            with suppress(FailedPreconditionError):  # it may have ended by itself
                self._cluster.kill(node.name)
        self._cluster.stop()  # its lock is on that disk, too, and would keep the disk busy
        self._disk.restore()
        self._cluster.start()

    def delay_syncs(self, name: str, seconds: float) -> None:
        """Delay each sync of a node."""
        self._disk_faults.enter_context(delayed_syncs(self.pid(name), seconds))

    def chill_disk(self, name: str, reads_per_s: int) -> None:
        """Drop a node's state from the page cache, and limit its reads."""
        if self._disk is None:
            raise FailedPreconditionError("reads can't be limited: only root can mount a disk for that")
        data = self._cluster.node(name).data / "data"
        self._disk_faults.enter_context(cold_reads(self.pid(name), data, reads_per_s))

    def disk_reads(self, name: str) -> DiskReads:
        """Return the reads of a node since its start."""
        return count_reads(self.pid(name))

    def heal_disks(self) -> None:
        """Undo all delays and limits of disks."""
        self._disk_faults.close()

    def logs(self, name: str) -> str:
        """Return the output of a node."""
        return self._cluster.node(name).log.read_text("utf-8", errors="replace")

    def _links(self) -> Proxies:
        if self._proxies is None:
            raise FailedPreconditionError("the cluster was not started")
        return self._proxies

    def pid(self, name: str) -> int:
        """Return the process id of a node that runs."""
        pid = self._cluster.node(name).pid
        if pid is None:
            raise FailedPreconditionError(f"{name} is not running")
        return pid
