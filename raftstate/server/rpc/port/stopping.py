"""Decides which new calls a stopping node still serves.

A refusal sends no plain gRPC client away, and etcd's clients don't repeat a write. They all go on using any
connection that works. But the end of a connection would fail a write that is on its way. So a client that
only has streams is disconnected when it opens another one, and a client that also makes calls is served until
the node's end.

At that end, gRPC's core can name the last call that it has read. Go's client then sends the later ones to
another node, and its program sees no error. But grpcio prints that frame as an error, and a stream that it
sends again can hang. So all other clients only lose their connection.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable

from raftstate.server.rpc.port.call import Metadata

UNDECIDED_S = 0.1
"""At first nobody is disconnected. A client's earlier call may wait for its turn, or its answer may not have
left yet.
"""
LAST_CALLS_S = 0.1
"""How long after the port has stopped reading its calls are still served. gRPC's core hands over those that
it has read, and under a flood it may go on reading.
"""


class Stopping:
    """The connections of a port whose node stops. `disconnect`: ends the connection from a peer."""

    def __init__(self, disconnect: Callable[[str], None]) -> None:
        self._disconnect = disconnect
        self._calling: set[str] = set()
        self.resending: set[str] = set()
        """The peers that are Go's client, and have made calls during the stop."""
        self._disconnected: set[str] = set()
        self._decides_from_s = time.monotonic() + UNDECIDED_S
        self._serves_until_s = math.inf

    def reading_stopped(self) -> None:
        """Take note that the port was told to read no more."""
        self._serves_until_s = min(self._serves_until_s, time.monotonic() + LAST_CALLS_S)

    def serves_call(self, peer: str, metadata: Metadata = ()) -> bool:
        """Return whether to serve a call with one answer. A disconnected client would not get that answer."""
        self._calling.add(peer)
        if "grpc-go/" in str(dict(metadata).get("user-agent")):
            self.resending.add(peer)
        return peer not in self._disconnected and time.monotonic() < self._serves_until_s

    def serves_stream(self, peer: str, awaiting_answers: Iterable[str]) -> bool:
        """Return whether to serve a stream. `awaiting_answers`: the peers that have open calls."""
        if time.monotonic() < self._decides_from_s:
            return True
        if peer not in self._disconnected and peer not in self._calling and peer not in awaiting_answers:
            self._disconnected.add(peer)
            self._disconnect(peer)
        return peer not in self._disconnected
