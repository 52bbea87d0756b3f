"""In-memory connections that behave like TCP: messages arrive in order and once, and a broken connection
loses the messages in transit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import permutations
from typing import Generic, TypeVar

Message = TypeVar("Message")


class Links(Generic[Message]):
    """The connections between nodes. All are up at first. A test delivers the messages by hand.

    Args:
        ids: the nodes.
        receive: is called with sender, receiver and message at each delivery.
    """

    def __init__(self, ids: tuple[int, ...], receive: Callable[[int, int, Message], None]) -> None:
        self._receive = receive
        self._under_way: dict[tuple[int, int], deque[Message]] = {
            pair: deque() for pair in permutations(ids, 2)
        }
        self._broken: set[frozenset[int]] = set()

    def are_connected(self, one: int, other: int) -> bool:
        """Return whether the connection between two nodes is up."""
        return frozenset((one, other)) not in self._broken

    def send(self, sender: int, to: int, message: Message) -> bool:
        """Queue a message; return whether there is a connection."""
        connected = self.are_connected(sender, to)
        if connected:
            self._under_way[sender, to].append(message)
        return connected

    def sever(self, one: int, other: int) -> None:
        """Break a connection and lose its messages in transit."""
        self._broken.add(frozenset((one, other)))
        self._under_way[one, other].clear()
        self._under_way[other, one].clear()

    def connect(self, one: int, other: int) -> None:
        """Restore a connection."""
        self._broken.discard(frozenset((one, other)))

    def lose(self, sender: int, to: int) -> None:
        """Lose the messages in transit in one direction."""
        self._under_way[sender, to].clear()

    def pending(self, sender: int, to: int) -> list[Message]:
        """Return the messages in transit, in order."""
        return list(self._under_way[sender, to])

    def deliver(self, sender: int, to: int, count: int | None = None) -> int:
        """Deliver up to `count` of the messages that are in transit now (None: all); return how many it
        were."""
        waiting = self._under_way[sender, to]
        wanted = len(waiting) if count is None else count
        delivered = 0
        while waiting and delivered < wanted:  # a delivery may break the connection
            delivered += 1
            self._receive(sender, to, waiting.popleft())
        return delivered

    def deliver_all(self) -> bool:
        """Deliver the messages in transit on all connections; return whether there were any."""
        pairs = [pair for pair, messages in self._under_way.items() if messages]
        for sender, to in pairs:
            self.deliver(sender, to)
        return bool(pairs)
