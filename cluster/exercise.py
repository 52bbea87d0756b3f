"""`make docker`: applies faults to three nodes in containers under load, and checks that all acknowledged
writes exist. It always removes its containers, networks and volumes.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

from cluster import image
from cluster.docker import DockerNodes
from cluster.image import IMAGE, docker
from cluster.interface import Cluster, around
from raftstate._connect import connect
from raftstate.client import Client
from raftstate.errors import FailedPreconditionError, IndefiniteError, RaftstateError

WRITERS = 4
ENOUGH = 200
"""Writes that must be acknowledged before the next fault, to show that the cluster works."""
TIMEOUT_S = 120.0


class Load:
    """Clients that write new keys, each one write at a time."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._numbers = itertools.count()
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._write) for _ in range(WRITERS)]
        self.acknowledged: set[str] = set()
        self.refused: set[str] = set()
        self.unknown: set[str] = set()

    def start(self) -> None:
        """Start writing."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Begin no more writes, and wait for the open ones."""
        self._over.set()
        for thread in self._threads:
            thread.join()

    def go_on(self) -> None:
        """Return when enough writes were acknowledged that began after this call."""
        first = next(self._numbers)
        _wait(
            "acknowledged writes", lambda: sum(int(key) > first for key in tuple(self.acknowledged)) >= ENOUGH
        )

    def _write(self) -> None:
        while not self._over.is_set():
            key = str(next(self._numbers))
            try:
                self._client.put(key, key.encode())
            except IndefiniteError:
                self.unknown.add(key)
            except RaftstateError:
                self.refused.add(key)
            else:
                self.acknowledged.add(key)


def exercise(cluster: Cluster, client: Client) -> None:
    """Apply faults to a running cluster. Raises RaftstateError if it does not recover."""
    load = Load(client)
    load.start()
    try:
        load.go_on()
        for harm in (_kill, _lose_disk, _cut_off, _cut_one_way, _upgrade):
            name = _leader(client)
            _tell(f"{(harm.__doc__ or '').strip('.')}: {name}")
            harm(cluster, name, load)
            load.go_on()
            _wait("all nodes at the same point", lambda: _agree(client))
    finally:
        load.stop()
    stored = {pair.key.decode(): pair.value.decode() for pair in client.scan(prefix="")}
    lost = {key for key in load.acknowledged if stored.get(key) != key}
    appeared = load.refused & stored.keys()
    _tell(f"{len(load.acknowledged):,} writes were acknowledged, {len(lost)} of them are lost")
    _tell(f"{len(load.refused):,} were refused, and the outcome of {len(load.unknown):,} is unknown")
    if lost or appeared:
        raise FailedPreconditionError(f"lost: {sorted(lost)}; refused, but stored: {sorted(appeared)}")


def _kill(cluster: Cluster, name: str, load: Load) -> None:
    """Kill the leader."""
    cluster.kill(name)
    load.go_on()
    cluster.restart(name)


def _lose_disk(cluster: Cluster, name: str, load: Load) -> None:
    """Kill the leader, and delete its volume."""
    cluster.kill(name)
    cluster.wipe(name)
    load.go_on()
    cluster.restart(name)


def _cut_off(cluster: Cluster, name: str, load: Load) -> None:
    """Cut the leader off from the others, but not from its clients."""
    cluster.cut(around(name, cluster.endpoints))
    load.go_on()
    with connect(cluster.endpoints[name]) as client:
        _wait(f"an answer of {name} that it no longer leads", lambda: _role(client, name) != "leader")
    cluster.heal()


def _cut_one_way(cluster: Cluster, name: str, load: Load) -> None:
    """Cut the links from the leader to the others, but not those back."""
    if os.geteuid() != 0:
        _tell("  left out: only root can do that")
        return
    cluster.cut([link for link in around(name, cluster.endpoints) if link[0] == name])
    load.go_on()
    cluster.heal()


def _upgrade(cluster: Cluster, name: str, load: Load) -> None:
    """Upgrade the leader."""
    cluster.upgrade(name)


def _leader(client: Client) -> str:
    found: list[str] = []

    def look() -> bool:
        found[:] = [node.name for node in client.status() if node.role == "leader"]
        return len(found) == 1

    _wait("one leader", look)
    return found[0]


def _role(client: Client, name: str) -> str:
    return next((node.role for node in client.status() if node.name == name), "leader")


def _agree(client: Client) -> bool:
    """Return whether all nodes have everything that the leader had committed a moment ago."""
    nodes = client.status()
    committed = max(node.commit_index for node in nodes)
    return all(node.applied_index >= committed for node in client.status())


def _wait(what: str, is_so: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not is_so():
        if time.monotonic() > deadline:
            raise FailedPreconditionError(f"waited {TIMEOUT_S:g} s for {what}, without success")
        time.sleep(0.1)


def _tell(what: str) -> None:
    print(what, flush=True)


def left_behind(project: str) -> list[str]:
    """Return what still exists of a docker compose project."""
    label = f"--filter=label=com.docker.compose.project={project}"
    kinds = (["ps", "--all"], ["network", "ls"], ["volume", "ls"])
    return [name for kind in kinds for name in docker(*kind, "--quiet", label).split()]


def main() -> None:
    """Build the image, and test three nodes with it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    project = f"raftstate-exercise-{os.getpid()}"
    older = project
    """An image with the same code, from which the nodes are upgraded."""
    image.build()
    cluster = DockerNodes(project, image=older)
    try:
        image.run(
            ["docker", "build", "--quiet", "--force-rm", f"--tag={older}", "--label=older=yes", "-"],
            told=f"FROM {IMAGE}",
        )
        began_s = time.monotonic()
        cluster.start()
        _tell(f"three nodes serve after {time.monotonic() - began_s:.1f} s")
        with connect(",".join(cluster.endpoints.values())) as client:
            exercise(cluster, client)
    finally:
        for each in (signal.SIGINT, signal.SIGTERM):
            signal.signal(each, signal.SIG_IGN)
        _tell("removing everything")
        try:
            cluster.close()
        finally:
            if docker("images", "--quiet", older):
                docker("rmi", "--force", older)
        if left := left_behind(project):
            raise FailedPreconditionError(f"left behind: {' '.join(left)}")


if __name__ == "__main__":
    try:
        main()
    except RaftstateError as error:
        sys.exit(f"make docker: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
