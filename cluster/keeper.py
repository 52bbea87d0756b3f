"""Keeps a cluster in the background, so that one command can start it and later ones can use it.

FOLDER/cluster/     the data of local nodes
FOLDER/keeper       the socket for calls to the keeper (Python's multiprocessing managers)
FOLDER/key          the key that callers need; only this user can read it
FOLDER/keeper.log   the keeper's output, if it failed
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from multiprocessing.managers import BaseManager
from pathlib import Path
from typing import cast

from cluster.docker import DockerNodes, remove_project
from cluster.interface import Cluster
from cluster.local import LocalServices
from raftstate._util.permissions import make_folder, opener
from raftstate.admin.local_directory import EtcdMode
from raftstate.errors import FailedPreconditionError, RaftstateError

START_TIMEOUT_S = 300.0
"""Starting a cluster has shorter limits of its own, and reports the reason."""
PORT = 7001
"""Port of the first node in containers, where clients look by default. Local nodes have this default, too."""
METHODS = ("stop", "kill", "restart", "pause", "resume", "wipe", "upgrade", "cut", "heal", "logs")
_HAS_VOLUMES = "has-volumes"
"""This file in the keeper's folder says that Docker has data of the cluster, too."""


class _Manager(BaseManager):
    """Transports the calls."""


class _Kept:
    """The cluster as other processes use it: only methods."""

    def __init__(self, nodes: Cluster) -> None:
        self._nodes = nodes
        self._turn = threading.Lock()
        """Held during a call, since two commands may come at once."""
        self.ended = threading.Event()

    def call(self, method: str, *arguments: object) -> object:
        """Call a method of the cluster and return its result."""
        with self._turn:
            return getattr(self._nodes, method)(*arguments)

    def read(self, name: str) -> object:
        """Return a property of the cluster."""
        return getattr(self._nodes, name)

    def end(self) -> int:
        """Start to end the cluster and its keeper. Return the keeper's pid."""
        self.ended.set()
        return os.getpid()


class _Remote:
    """Implements `interface.Cluster` by calling the keeper. The cluster is already started."""

    def __init__(self, kept: _Kept) -> None:
        self._kept = kept

    def __getattr__(self, name: str) -> object:
        if name in METHODS:
            return lambda *arguments: self._kept.call(name, *arguments)
        return self._kept.read(name)

    def close(self) -> None:
        """Stop all nodes."""
        pid = self._kept.end()
        while _is_running(pid):
            time.sleep(0.02)


def _is_running(pid: int) -> bool:
    """Return whether a process has yet to end. In a container, nobody may ever collect an ended one."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return fields.rpartition(b")")[2].split()[0] != b"Z"


def find(folder: Path) -> Cluster | None:
    """Return the cluster of the keeper in a folder; None: there is none."""
    try:
        manager = _manager(folder, (folder / "key").read_bytes())
        manager.connect()
    except (FileNotFoundError, ConnectionRefusedError):
        return None
    return cast(Cluster, _Remote(manager.kept()))  # type: ignore[attr-defined]


def start(folder: Path, kind: str = "local", etcd: EtcdMode = "off") -> Cluster:
    """Start a keeper with a cluster. Return the cluster when a leader serves.

    Args:
        folder: the keeper's folder.
        kind: where the nodes run, one of `KINDS`.
        etcd: whether they serve etcd's API.

    Raises FailedPreconditionError.
    """
    if find(folder) is not None:
        raise FailedPreconditionError("the cluster runs already: python -m cluster status")
    make_folder(folder)
    log = folder / "keeper.log"
    with open(log, "wb", opener=opener) as out:
        keeper = subprocess.Popen(
            [sys.executable, "-m", "cluster.keeper", str(folder), kind, etcd],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
        )
    deadline = time.monotonic() + START_TIMEOUT_S
    try:
        while time.monotonic() < deadline:
            if (found := find(folder)) is not None:
                return found
            if keeper.poll() is not None:
                raise FailedPreconditionError(log.read_text().strip())
            time.sleep(0.05)
    except KeyboardInterrupt:
        keeper.terminate()
        keeper.wait()
        raise
    keeper.terminate()
    keeper.wait()
    raise FailedPreconditionError(f"no leader served within {START_TIMEOUT_S:g} s; see {folder}")


def delete(folder: Path) -> None:
    """Delete the data of a keeper that has ended."""
    if (folder / _HAS_VOLUMES).exists():
        remove_project(folder.name)
    shutil.rmtree(folder)


def _in_docker(folder: Path, etcd: EtcdMode) -> Cluster:
    (folder / _HAS_VOLUMES).touch()
    return DockerNodes(folder.name, port=PORT, etcd=etcd, keeps_data=True)


def _manager(folder: Path, key: bytes) -> _Manager:
    _Manager.register("kept")
    return _Manager(address=str(folder / "keeper"), authkey=key)


KINDS: Mapping[str, Callable[[Path, EtcdMode], Cluster]] = {
    "local": lambda folder, etcd: LocalServices(folder / "cluster", port=None, etcd=etcd),
    "docker": _in_docker,
}
"""The kinds of clusters, by where the nodes run."""


def _keep(folder: Path, kind: str, etcd: EtcdMode) -> None:
    """Run the cluster until it is ended by a command or SIGTERM."""
    for left_over in ("keeper", "key"):
        (folder / left_over).unlink(missing_ok=True)
    nodes = KINDS[kind](folder, etcd)
    kept = _Kept(nodes)
    for each in (signal.SIGTERM, signal.SIGINT):
        signal.signal(each, lambda *_: kept.ended.set())
    nodes.start()
    try:
        key = secrets.token_bytes(32)
        manager = _manager(folder, key)
        _Manager.register("kept", callable=lambda: kept)
        threading.Thread(target=manager.get_server().serve_forever, daemon=True).start()
        with open(folder / "key.new", "wb", opener=opener) as file:
            file.write(key)
        (folder / "key.new").replace(folder / "key")  # `start` polls for it, and must not read half a key
        kept.ended.wait()
    finally:
        (folder / "key").unlink(missing_ok=True)
        nodes.close()


if __name__ == "__main__":
    try:
        _keep(Path(sys.argv[1]), sys.argv[2], cast(EtcdMode, sys.argv[3]))
    except RaftstateError as error:
        sys.exit(str(error))
