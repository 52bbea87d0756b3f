"""The operations on a cluster, whatever it runs on, and the links that a cut affects."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple, Protocol

Link = tuple[str, str]
"""The direction from one node to another, by their names. Each direction can be cut separately."""


class DiskReads(NamedTuple):
    """How much a node has read from its disk, and how often its event loop has waited for a page."""

    size_bytes: int
    loop_waits: int


class Cluster(Protocol):
    """A cluster whose nodes have names. Methods return when they are done, and raise
    `raftstate.RaftstateError` if they fail.
    """

    @property
    def endpoints(self) -> Mapping[str, str]:
        """Name of each node -> host:port for its clients, which also works while the node is cut off."""
        ...

    @property
    def faults_by(self) -> str:
        """The tool that cuts links, as text."""
        ...

    def start(self) -> None:
        """Start all nodes, and wait until a leader serves."""
        ...

    def close(self) -> None:
        """Stop all nodes."""
        ...

    def stop(self, name: str) -> None:
        """Stop a node with SIGTERM. It hands leadership over first."""
        ...

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL."""
        ...

    def restart(self, name: str) -> None:
        """Restart a node that was stopped or killed, and wait until it serves."""
        ...

    def pause(self, name: str) -> None:
        """Pause a node's process, like a paused virtual machine."""
        ...

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        ...

    def wipe(self, name: str) -> None:
        """Delete the data of a stopped node. Its settings stay."""
        ...

    def upgrade(self, name: str) -> None:
        """Stop a node, and restart it with the newest code."""
        ...

    def cut(self, links: Iterable[Link]) -> None:
        """Silently block these links. Earlier cuts stay."""
        ...

    def slow(self, links: Iterable[Link], latency_ms: int, jitter_ms: int) -> None:
        """Delay the traffic on these links."""
        ...

    def heal(self) -> None:
        """Undo all cuts and delays."""
        ...

    def add(self, name: str) -> None:
        """Add a node to the cluster, and start it. It may still be catching up when this returns."""
        ...

    def remove(self, name: str) -> None:
        """Remove an added node from the cluster, and delete its data. It can be added again."""
        ...

    def shift_clock(self, name: str, seconds: float) -> None:
        """Shift a node's time of day by this many seconds from the real time; 0: no shift."""
        ...

    def cut_power(self) -> None:
        """Cut the power of all nodes and their disks at the same moment, and start them again."""
        ...

    def delay_syncs(self, name: str, seconds: float) -> None:
        """Delay each sync of a running node."""
        ...

    def chill_disk(self, name: str, reads_per_s: int) -> None:
        """Drop the state of a running node from the page cache, and limit the reads of its disk."""
        ...

    def disk_reads(self, name: str) -> DiskReads:
        """Return the reads of a running node since its start."""
        ...

    def heal_disks(self) -> None:
        """Undo all delays and limits of disks. Syncs that wait go on at once."""
        ...

    def logs(self, name: str) -> str:
        """Return the output of a node."""
        ...


def between(some: Collection[str], others: Collection[str]) -> list[Link]:
    """Return the links between two groups of nodes, in both directions."""
    return [link for one in some for other in others if one != other for link in ((one, other), (other, one))]


def around(name: str, names: Collection[str]) -> list[Link]:
    """Return all links between one node and the others, in both directions."""
    return between([name], names)
