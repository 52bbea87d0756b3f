"""Three schedules of messages, crashes and cuts. They can run on any Raft implementation with three nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


class Outcome(Protocol):
    """The answer to a client's request."""

    @property
    def acknowledged(self) -> bool:
        """Whether the node reported success. False if it reported a failure or an unknown outcome, or
        nothing."""


class Peers(Protocol):
    """Nodes 1, 2 and 3. Messages wait in their connections until a schedule delivers them. Only `beat`,
    `elect` and `settle` let time pass (for some implementations, other calls take some milliseconds, too)."""

    ids: tuple[int, ...]
    large_bytes: int
    """The size of a large value. Two such values fit into one message, but not three."""

    def turn(self, node: int) -> None:
        """Let a node do its pending work."""

    def beat(self, node: int) -> None:
        """Let the time of one heartbeat pass, and the node do its work."""

    def elect(self, *candidates: int) -> int:
        """Have one of the candidates elected by the connected nodes, and settle; return the new leader."""

    def settle(self) -> None:
        """Deliver messages between connected nodes until nothing changes any more."""

    def put(self, node: int, key: str, size: int = 1) -> Outcome:
        """Write `size` random bytes through a node. The outcome shows the answer when it is there."""

    def remove(self, node: int, removed: int) -> Outcome:
        """Ask a node to remove another node from the cluster."""

    def compact(self, node: int) -> None:
        """Have a node delete the entries that it has applied from its log."""

    def keys(self, node: int) -> set[str]:
        """Return the keys in a node's state."""

    def crash(self, node: int) -> None:
        """Stop a node for ever, and break its connections."""

    def sever(self, one: int, other: int) -> None:
        """Break a connection. Its messages in transit are lost, and both nodes notice it."""

    def connect(self, one: int, other: int) -> None:
        """Restore a connection."""

    def lose(self, sender: int, to: int) -> None:
        """Lose the messages in transit from one node to another, as if their connection broke for a
        moment."""

    def deliver(self, sender: int, to: int, count: int | None = None) -> int:
        """Deliver the next `count` messages from one node to another (None: all); return how many it were."""

    def deliver_refusal(self, sender: int, to: int) -> None:
        """Deliver messages up to the next one that refuses entries because earlier ones are missing."""


@dataclass
class Played:
    """The result of a schedule: the acknowledged keys, each with the node that acknowledged it, and the keys
    that each node has at the end."""

    acknowledged: dict[str, int]
    keys: dict[int, set[str]]

    def lost(self) -> set[str]:
        """Return the acknowledged keys that no node has."""
        return self.acknowledged.keys() - set().union(*self.keys.values())


@dataclass
class SentAgain:
    """The nodes in the middle of a repeated transmission: the follower has got the first of two messages."""

    leader: int
    follower: int
    away: int
    acknowledged: dict[str, int]


def send_again_by_halves(peers: Peers) -> SentAgain:
    """A leader receives an outdated refusal, and therefore sends entries again. Only the first message
    arrives.

    One follower is disconnected all the time, so the leader and the other follower are the majority. Messages
    are never reordered or duplicated.
    """
    leader = peers.elect(1, 2, 3)
    follower, away = (node for node in peers.ids if node != leader)
    peers.sever(leader, away)
    writes = {"a": peers.put(leader, "a", peers.large_bytes)}
    peers.beat(leader)
    peers.lose(leader, follower)
    for key in ("b", "c"):
        writes[key] = peers.put(leader, key, peers.large_bytes)
        peers.beat(leader)
    peers.deliver(leader, follower)  # both are refused, because "a" is missing
    peers.turn(follower)
    peers.deliver_refusal(follower, leader)
    peers.beat(leader)  # sends all three entries
    peers.deliver(leader, follower)
    peers.turn(follower)
    peers.deliver_refusal(follower, leader)  # outdated: the follower has all entries by now
    peers.beat(leader)
    peers.deliver(follower, leader)  # acknowledges all entries
    peers.turn(leader)
    acknowledged = {key: leader for key, outcome in writes.items() if outcome.acknowledged}
    peers.deliver(leader, follower, 1)
    peers.turn(follower)
    return SentAgain(leader, follower, away, acknowledged)


def stale_refusal(peers: Peers) -> Played:
    """A leader sends entries again that its follower has acknowledged, and crashes in the middle."""
    at = send_again_by_halves(peers)
    peers.crash(at.leader)
    peers.elect(at.follower, at.away)
    return Played(at.acknowledged, {node: peers.keys(node) for node in (at.follower, at.away)})


def snapshot_to_a_deposed_leader(peers: Peers, writes: int = 6) -> Played:
    """A leader is cut off with a write in its log. The others elect a new leader, write, and cut their logs.

    Then the old leader is connected again and gets a snapshot. It does its work after each of its messages.
    """
    deposed = peers.elect(1, 2, 3)
    others = [node for node in peers.ids if node != deposed]
    for other in others:
        peers.sever(deposed, other)
    outcomes = {("alone", deposed): peers.put(deposed, "alone")}
    peers.beat(deposed)
    leader = peers.elect(*others)
    # Random values can't be compressed, so the snapshot takes several messages.
    for number in range(writes):
        outcomes[f"k{number}", leader] = peers.put(leader, f"k{number}", peers.large_bytes)
    peers.settle()
    for other in others:
        peers.compact(other)
    peers.connect(deposed, leader)
    for _ in range(20):
        peers.beat(leader)
        while peers.deliver(leader, deposed, 1):
            peers.turn(deposed)
        peers.deliver(deposed, leader)
        for other in others:
            if other != leader:
                peers.deliver(leader, other)
                peers.turn(other)
                peers.deliver(other, leader)
    peers.settle()
    acknowledged = {key: node for (key, node), outcome in outcomes.items() if outcome.acknowledged}
    return Played(acknowledged, {node: peers.keys(node) for node in peers.ids})


def removals_by_an_isolated_leader(peers: Peers) -> Played:
    """A leader is cut off, and asked to remove both other nodes and to write. The others elect a new leader,
    and write. Then all are connected again, and both leaders are asked to write.
    """
    isolated = peers.elect(1, 2, 3)
    others = [node for node in peers.ids if node != isolated]
    for other in others:
        peers.sever(isolated, other)
    for other in others:
        peers.remove(isolated, other)
    outcomes = {("alone", isolated): peers.put(isolated, "alone")}
    for _ in range(3):
        peers.beat(isolated)
    leader = peers.elect(*others)
    outcomes["elsewhere", leader] = peers.put(leader, "elsewhere")
    peers.settle()
    for other in others:
        peers.connect(isolated, other)
    peers.settle()
    outcomes["alone again", isolated] = peers.put(isolated, "alone again")
    outcomes["elsewhere again", leader] = peers.put(leader, "elsewhere again")
    peers.settle()
    acknowledged = {key: node for (key, node), outcome in outcomes.items() if outcome.acknowledged}
    return Played(acknowledged, {node: peers.keys(node) for node in peers.ids})
