"""Runs a cluster of local node processes in one directory.

`raftstate.admin.local_directory` describes the files in it.

The nodes end with the process that holds the `LocalCluster`, however it ends.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self
from urllib.parse import quote

from raftstate._connect import connect
from raftstate._util.address import split_address
from raftstate._util.lifeline import Lifeline
from raftstate._util.permissions import FILE_MODE, opener
from raftstate.admin.joiner_folder import write_joiner
from raftstate.admin.local_directory import (
    ETCD_MODES,
    NODES_DEFAULT,
    ClusterDirectory,
    EtcdMode,
    EtcdSettings,
    load_node_settings,
)
from raftstate.admin.local_ports import free_ports, gateway_address, is_free, needed_addresses, wait_for_ports
from raftstate.config.folder import CLIENT_PORT_DEFAULT, HOST, check_joinable, keep_settings
from raftstate.config.owner_token import read_owner_token
from raftstate.config.platforms import require_node_platform
from raftstate.config.settings import ENV_PREFIX
from raftstate.errors import (
    ConfigError,
    FailedPreconditionError,
    NoLeaderError,
    PermissionDeniedError,
    UnauthenticatedError,
)

if sys.platform != "win32":
    import fcntl

__all__ = [
    "NODES_DEFAULT",
    "SERVE_COMMAND",
    "START_TIMEOUT_S",
    "STOP_TIMEOUT_S",
    "Death",
    "LocalCluster",
    "NodeProcess",
    "free_ports",
    "is_free",
]

_SIGKILL = getattr(signal, "SIGKILL", signal.SIGTERM)  # on Windows, this module is only imported

SERVE_COMMAND = (sys.executable, "-m", "raftstate", "serve")
START_TIMEOUT_S = 30.0
"""A start replays the log since the last checkpoint, which takes a few seconds at most. The rest is for busy
machines.
"""
STOP_TIMEOUT_S = 10.0
"""A stop takes a checkpoint, which syncs the pages dirtied since the last one."""
_DRAIN_AND_STOP_TIMEOUT_S = 30.0
"""A node that stops alone first sends its clients to the others, for up to 15 s."""

_LOG_TAIL_LINES = 15
"""Enough for the log of a failed start, including the end of a traceback."""


class NodeProcess(NamedTuple):
    """A node of a local cluster. `pid` is None while it is not running. `data` is its folder."""

    name: str
    endpoint: str
    data: Path
    pid: int | None

    @property
    def log(self) -> Path:
        """The file with the node's output."""
        return self.data / "node.log"


class Death(NamedTuple):
    """A node that ended unexpectedly. `status`: as in `subprocess.Popen.returncode`."""

    name: str
    pid: int
    status: int

    @property
    def cause(self) -> str:
        """The readable cause of its end."""
        if self.status < 0:
            return f"killed by {signal.Signals(-self.status).name}"
        return f"exit code {self.status}"


class LocalCluster:
    """A cluster of node processes on this machine. Not safe to use from several threads at once.

    Args:
        data_dir: the directory for the nodes' folders, created if it is missing. An existing cluster is
            resumed.
        nodes: the number of nodes; None: as many as exist, or three.
        port: the first node's port, and the others follow; 0: free ports; None: the cluster's existing ports,
            or 7001 and up.
        command: the command that runs a node, without the options that every node gets.
        tell: called with readable sentences, about delays at the start and ignored arguments.
        tls: for a new cluster: the folder with the certificates of its nodes, which all listen on 127.0.0.1;
            None: no TLS.
        etcd: "grpc": the nodes also serve etcd's API; "json": and its JSON gateway, 400 ports higher; "off":
            neither. `start` writes this into their settings. None: the settings stay as they are.

    Raises:
        ConfigError: an argument is invalid, or `nodes` or `port` differs from the cluster in `data_dir`.
        FailedPreconditionError: `data_dir` contains an incomplete cluster or other files, or this user may
            not use it; or a port for a new cluster is in use, and then nothing was written.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        nodes: int | None = None,
        port: int | None = None,
        command: Sequence[str] = SERVE_COMMAND,
        tell: Callable[[str], None] = lambda what: None,
        tls: Path | None = None,
        etcd: EtcdMode | None = None,
    ) -> None:
        require_node_platform("a local cluster")
        self._data_dir = data_dir.absolute()
        self._command = tuple(command)
        self._tell = tell
        if etcd is not None and etcd not in ETCD_MODES:
            raise ConfigError(f"etcd is None or one of {', '.join(ETCD_MODES)}, not {etcd!r}", field="etcd")
        self._etcd = etcd
        self._lock: int | None = None
        self._directory = ClusterDirectory(self._data_dir)
        is_new = not self._directory.has_cluster
        if is_new:
            node_count = NODES_DEFAULT if nodes is None else nodes
            first_port = CLIENT_PORT_DEFAULT if port is None else port
            json_offset = ETCD_MODES[etcd or "off"].etcd_json_offset
            self._directory.create(node_count, first_port, tls, tell, json_offset)
        first = self._directory.first_settings()
        self.config = first.cluster
        """The settings that the nodes share, with the first members."""
        self.tls = first.tls_path
        """The certificates for connecting to the nodes; None: no TLS."""
        self.members = self._directory.read_members()
        """The nodes in this directory, from the settings in their folders, ordered by id."""
        if not is_new:
            self._check_arguments(nodes, port)
        self.wants_token = False
        """Whether the cluster has users and refused the last `wait_for_leader` without a token of one."""
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._lifeline: Lifeline | None = None
        self._lifeline_lock = threading.Lock()
        """Held while the lifeline is created, because several threads may restart nodes at once."""

    @property
    def nodes(self) -> list[NodeProcess]:
        """All nodes, ordered by id."""
        return [
            NodeProcess(
                each.name, each.client_address, self._directory.of_node(each.name), self._pid(each.name)
            )
            for each in self.members
        ]

    @property
    def endpoints(self) -> list[str]:
        """The host:port of each node for clients."""
        return [member.client_address for member in self.members]

    @property
    def etcd_endpoints(self) -> list[str]:
        """The host:port of each node that serves etcd's API."""
        return [member.client_address for member in self.members if self._etcd_of(member.name).etcd_api]

    @property
    def etcd_json_endpoints(self) -> list[str]:
        """The host:port of each JSON gateway for etcd's clients."""
        offsets = [(member, self._etcd_of(member.name).etcd_json_offset) for member in self.members]
        return [gateway_address(member.client_address, offset) for member, offset in offsets if offset]

    @property
    def url(self) -> str:
        """The URL for `raftstate.connect`."""
        certificates = f"?tls={quote(str(self.tls))}" if self.tls else ""
        return "raftstate://" + ",".join(self.endpoints) + certificates

    def node(self, name: str) -> NodeProcess:
        """Return the node with this name. Raises KeyError if there is none."""
        for node in self.nodes:
            if node.name == name:
                return node
        raise KeyError(name)

    def start(self, *, timeout_s: float = START_TIMEOUT_S) -> None:
        """Start all nodes and wait until each serves. If one fails to start, all are stopped again. But if
        the cluster has run before, a node that ends at its start, for instance because it was removed, is
        only reported. `timeout_s` limits the wait.

        Raises:
            FailedPreconditionError: the cluster is already running, a port is in use, or a node ended or did
                not serve in time. The message includes the node's log.
        """
        self._lock = self._take_lock()
        has_run_before = self._directory.has_run_before
        try:
            advice = (
                f"the cluster in {self._data_dir} keeps its ports ({self._ports()}): stop that process, or"
                " start a new cluster in another directory"
            )
            addresses = [
                address
                for member in self.members
                for address in needed_addresses(member, self._etcd_of(member.name).etcd_json_offset)
            ]
            wait_for_ports(addresses, advice, self._tell)
            if self._etcd is not None:
                for member in self.members:
                    self._directory.keep_etcd(member.name, ETCD_MODES[self._etcd])
            deadline = time.monotonic() + timeout_s
            waiting = [(member.name, self._spawn(member.name)) for member in self.members]
            for name, ready_fd in waiting:
                try:
                    self._wait_ready(name, ready_fd, deadline)
                except FailedPreconditionError:
                    others_run = any(node.pid is not None for node in self.nodes)
                    if self._pid(name) is not None or not (has_run_before and others_run):
                        raise
                    reason = "".join(self.log_tail(name).splitlines()[-1:]).removeprefix("raftstate: ")
                    self._tell(f"{name} ended at its start, and the others go on without it: {reason}")
        except BaseException:
            self.stop()
            raise
        (self._data_dir / "formed").touch(FILE_MODE)

    def wait_for_leader(self, *, timeout_s: float = START_TIMEOUT_S) -> str:
        """Wait for a leader that answers reads, and return its name.

        Raises:
            NoLeaderError: there was none within `timeout_s` seconds.
        """
        deadline = time.monotonic() + timeout_s
        with connect(self.url, timeout=timeout_s, tls=self.tls or "", keys=False) as client:
            while (remaining_s := deadline - time.monotonic()) > 0:
                try:
                    # Only a leader that has committed in its own term answers a linearizable read.
                    client.get(b"raftstate", timeout=remaining_s)
                    leaders = [(node.term, node.name) for node in client.status() if node.role == "leader"]
                    self.wants_token = False
                except (UnauthenticatedError, PermissionDeniedError):
                    # The cluster has users. A node refuses a call only after it has asked such a leader.
                    leaders = self._leaders_for_owner(remaining_s)
                    self.wants_token = True
                if leaders:
                    _, name = max(leaders)
                    return name
        raise NoLeaderError(f"no node of {self.url} led for long enough to answer within {timeout_s:g} s")

    def _leaders_for_owner(self, timeout_s: float) -> list[tuple[int, str]]:
        """Return (term, name) of each leading node. This needs no user's token, because each node also
        accepts the owner's token in its data directory.
        """
        found: list[tuple[int, str]] = []
        for node in self.nodes:
            if node.pid is None:
                continue
            token = read_owner_token(load_node_settings(node.data).data_path)
            with (
                suppress(NoLeaderError),  # it does not answer
                connect(
                    node.endpoint, timeout=timeout_s, tls=self.tls or "", token=token, keys=False
                ) as client,
            ):
                status = client.status(node.endpoint)
                found += [(each.term, each.name) for each in status if each.role == "leader"]
        return found

    def kill(self, name: str, sig: int = _SIGKILL, *, timeout_s: float | None = None) -> None:
        """Send a signal that ends a node, SIGKILL by default, and wait for its end. It does not count as a
        death.

        After SIGTERM or SIGINT, a node first sends its clients to the others. So the default of `timeout_s`
        is 30 seconds for these signals, and 10 for all others.

        Raises:
            FailedPreconditionError: the node is not running, or is still running after `timeout_s` seconds.
        """
        process = self._processes.get(name)
        if process is None or process.poll() is not None:
            raise FailedPreconditionError(f"node {name} is not running")
        if timeout_s is None:
            drains = sig in (signal.SIGTERM, signal.SIGINT)
            timeout_s = _DRAIN_AND_STOP_TIMEOUT_S if drains else STOP_TIMEOUT_S
        process.send_signal(sig)
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise FailedPreconditionError(
                f"node {name} (pid {process.pid}) still runs {timeout_s:g} s after {signal.Signals(sig).name}"
            ) from None
        del self._processes[name]

    def restart(
        self, name: str, *, timeout_s: float = START_TIMEOUT_S, command: Sequence[str] | None = None
    ) -> None:
        """Start a stopped node and wait up to `timeout_s` seconds until it serves.

        `command` replaces the cluster's command.

        Raises:
            FailedPreconditionError: the node is running, its port is in use, or it ended or did not serve in
                time.
        """
        if self._pid(name) is not None:
            raise FailedPreconditionError(f"node {name} is running")
        self._wait_ready(name, self._spawn(name, command), time.monotonic() + timeout_s)

    def add_node(self, name: str, *, timeout_s: float = START_TIMEOUT_S, start: bool = True) -> NodeProcess:
        """Add a node to the running cluster, in a folder next to the others, and start it on free ports.

        It may not have caught up when this returns. `raftstate.Client.members` shows when it votes.

        Args:
            name: a new name in the cluster.
            timeout_s: the timeout for adding it, and again for starting it.
            start: whether to start it. Otherwise call `restart` later.

        Raises:
            RaftstateError: the cluster refused it, or it failed to start; see `restart`.
        """
        folder = self._data_dir / name
        check_joinable(folder)
        etcd = self._etcd_of(self.members[0].name)
        client_port, peer_port = free_ports(2, offset=etcd.etcd_json_offset)
        with connect(self.url, timeout=timeout_s, tls=self.tls or "", keys=False) as client:
            added = client.add_member(
                name, peer_address=f"{HOST}:{peer_port}", client_address=f"{HOST}:{client_port}"
            )
        write_joiner(folder, added)
        if self.tls is not None:
            keep_settings(folder / "node.toml", {"tls": str(self.tls)})
        self._directory.keep_etcd(name, etcd)
        self.members = self._directory.read_members()
        if start:
            self.restart(name, timeout_s=timeout_s)
        return self.node(name)

    def deaths(self) -> list[Death]:
        """Return the nodes that ended unexpectedly since the last call."""
        dead = [
            Death(name, process.pid, process.returncode)
            for name, process in self._processes.items()
            if process.poll() is not None
        ]
        for death in dead:
            del self._processes[death.name]
        return dead

    def stop(self, *, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stop all nodes with SIGTERM. After `timeout_s` seconds, kill the remaining ones with SIGKILL."""
        for process in self._processes.values():
            process.terminate()
        deadline = time.monotonic() + timeout_s
        for process in self._processes.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._processes.clear()
        if self._lifeline is not None:
            self._lifeline.close()
            self._lifeline = None
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def log_tail(self, name: str) -> str:
        """Return the last lines of a node's log."""
        log = self.node(name).log
        lines = log.read_text("utf-8", errors="replace").splitlines() if log.exists() else []
        return "\n".join(lines[-_LOG_TAIL_LINES:])

    def _check_arguments(self, nodes: int | None, port: int | None) -> None:
        node_count = len(self.members)
        if nodes is not None and nodes != node_count:
            raise ConfigError(
                f"{self._data_dir} holds a cluster of {node_count} nodes, not {nodes};"
                " leave the number of nodes out, or give another directory",
                field="nodes",
            )
        first = split_address(self.endpoints[0])[1]
        if port == 0:
            self._tell(
                f"the cluster in {self._data_dir} keeps the ports it has ({self._ports()});"
                " --port 0 picks free ones for a new cluster only"
            )
        elif port not in (None, first):
            raise ConfigError(
                f"the cluster in {self._data_dir} serves on port {first} and on, not {port};"
                " leave the port out, or give another directory",
                field="port",
            )

    def _etcd_of(self, name: str) -> EtcdSettings:
        return self._directory.read_etcd(name) if self._etcd is None else ETCD_MODES[self._etcd]

    def _ports(self) -> str:
        return ", ".join(str(split_address(endpoint)[1]) for endpoint in self.endpoints)

    def _take_lock(self) -> int:
        """Return the descriptor that holds the directory's lock. Raises FailedPreconditionError."""
        lock = os.open(self._data_dir / "lock", os.O_RDWR | os.O_CREAT, FILE_MODE)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(lock, 20).decode("ascii", errors="replace").strip()
            os.close(lock)
            raise FailedPreconditionError(
                f"the cluster in {self._data_dir} runs already, started by process {holder}, and serves at"
                f" {self.url}; connect to it, stop that process, or give another directory"
            ) from None
        os.ftruncate(lock, 0)
        os.write(lock, b"%d\n" % os.getpid())
        return lock

    def _pid(self, name: str) -> int | None:
        process = self._processes.get(name)
        return process.pid if process is not None and process.poll() is None else None

    def _lifeline_fd(self) -> int:
        with self._lifeline_lock:
            if self._lifeline is None:
                self._lifeline = Lifeline()
            return self._lifeline.child_fd

    def _spawn(self, name: str, command: Sequence[str] | None = None) -> int:
        """Start a node's process. Return the file descriptor on which it reports that it serves."""
        lifeline_fd = self._lifeline_fd()
        ready_fd, child_ready_fd = os.pipe()
        folder = self._directory.of_node(name)
        options = ["--config", str(folder / "node.toml"), "--ready-fd", str(child_ready_fd)]
        options += ["--die-with-parent", str(lifeline_fd)]
        if not self._directory.has_run_before:
            options.append("--bootstrap")
        try:
            with open(folder / "node.log", "ab", opener=opener) as log:
                self._processes[name] = subprocess.Popen(
                    [*(command or self._command), *options],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=(child_ready_fd, lifeline_fd),
                    # The parent handles Ctrl-C at the terminal.
                    start_new_session=True,
                    # Otherwise the parent's own variables (RAFTSTATE_NAME, ...) would apply to every node.
                    env={key: value for key, value in os.environ.items() if not key.startswith(ENV_PREFIX)},
                )
        except BaseException:
            os.close(ready_fd)
            raise
        finally:
            os.close(child_ready_fd)
        return ready_fd

    def _wait_ready(self, name: str, ready_fd: int, deadline: float) -> None:
        try:
            readable, _, _ = select.select([ready_fd], [], [], max(0.0, deadline - time.monotonic()))
            ready_byte = os.read(ready_fd, 1) if readable else None
        finally:
            os.close(ready_fd)
        if ready_byte:
            return
        if ready_byte is None:
            what = "does not serve yet; its start took too long"
        else:
            what = f"ended at its start with exit code {self._processes[name].wait(STOP_TIMEOUT_S)}"
        raise FailedPreconditionError(
            f"node {name} {what}. It logged ({self.node(name).log}):\n{self.log_tail(name)}"
        )
