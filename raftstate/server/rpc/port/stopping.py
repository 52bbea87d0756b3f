"""Decides which of etcd's new calls a stopping node still serves.

Our own clients take a refusal to another node. etcd's clients don't repeat a write, and they open the next
stream on any connection that works. Only the end of its connection sends such a client away. But that end
would fail a write that is on its way. So a client that only has streams is disconnected when it opens another
one, and a client that also makes calls is served until the node's end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable


class Stopping:
    """The connections of a port whose node stops. `disconnect`: ends the connection from a peer."""

    def __init__(self, disconnect: Callable[[str], None]) -> None:
        self._disconnect = disconnect
        self.calling: set[str] = set()
        """The peers that have made calls during the stop."""
        self._disconnected: set[str] = set()

    def serves_call(self, peer: str) -> bool:
        """Return whether to serve a call with one answer. A disconnected client would not get that answer."""
        self.calling.add(peer)
        return peer not in self._disconnected

    def serves_stream(self, peer: str, awaiting_answers: Iterable[str]) -> bool:
        """Return whether to serve a stream. `awaiting_answers`: the peers that have open calls."""
        if peer not in self._disconnected and peer not in self.calling and peer not in awaiting_answers:
            self._disconnected.add(peer)
            self._disconnect(peer)
        return peer not in self._disconnected
