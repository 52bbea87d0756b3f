"""`make docker`: applies faults to three nodes in containers under load, and checks that all acknowledged
writes exist. Then it runs the manual's commands (`day_two`). It always removes its containers, networks and
volumes.
"""

from __future__ import annotations

import os
import signal
import sys
import time

from cluster import day_two, image
from cluster.docker import DockerNodes, left_behind
from cluster.image import IMAGE, docker, uninterrupted
from cluster.interface import Cluster, around
from cluster.load import Load, tell, wait_for
from raftstate._connect import connect
from raftstate.client import Client
from raftstate.errors import FailedPreconditionError, RaftstateError


def exercise(cluster: Cluster, client: Client) -> None:
    """Apply faults to a running cluster. Raises RaftstateError if it does not recover."""
    load = Load(client)
    load.start()
    try:
        load.go_on()
        for harm in (_kill, _lose_disk, _cut_off, _cut_one_way, _upgrade):
            name = _leader(client)
            tell(f"{(harm.__doc__ or '').strip('.')}: {name}")
            harm(cluster, name, load)
            load.go_on()
            wait_for("a vote for every node", lambda: _all_vote(client))
            wait_for("all nodes at the same point", lambda: _agree(client))
    finally:
        load.stop()
    load.check(client)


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
        wait_for(f"an answer of {name} that it no longer leads", lambda: _role(client, name) != "leader")
    cluster.heal()


def _cut_one_way(cluster: Cluster, name: str, load: Load) -> None:
    """Cut the links from the leader to the others, but not those back."""
    if os.geteuid() != 0:
        tell("  left out: only root can do that")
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

    wait_for("one leader", look)
    return found[0]


def _role(client: Client, name: str) -> str:
    return next((node.role for node in client.status() if node.name == name), "leader")


def _all_vote(client: Client) -> bool:
    """Return whether the cluster can lose a node. One that lost its disk catches up before it gets a vote."""
    return all(node.role in ("leader", "follower") and not node.alarms for node in client.status())


def _agree(client: Client) -> bool:
    """Return whether all nodes have everything that the leader had committed a moment ago."""
    nodes = client.status()
    committed = max(node.commit_index for node in nodes)
    return all(node.applied_index >= committed for node in client.status())


def main() -> None:
    """Build the image, and test three nodes with it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    image.build()
    _run_faults(f"raftstate-exercise-{os.getpid()}")
    day_two.run_page(f"raftstate-manual-{os.getpid()}")


def _run_faults(project: str) -> None:
    older = project
    """An image with the same code, from which the nodes are upgraded."""
    cluster = DockerNodes(project, image=older)
    try:
        image.run(
            ["docker", "build", "--quiet", "--force-rm", f"--tag={older}", "--label=older=yes", "-"],
            told=f"FROM {IMAGE}",
        )
        began_s = time.monotonic()
        cluster.start()
        tell(f"three nodes serve after {time.monotonic() - began_s:.1f} s")
        with connect(",".join(cluster.endpoints.values())) as client:
            exercise(cluster, client)
    finally:
        tell("removing everything")
        with uninterrupted():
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
