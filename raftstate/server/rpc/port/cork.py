"""Joins the small writes of gRPC into one packet, by Linux's TCP_CORK. Elsewhere it does nothing.

gRPC sends each answer by itself, and each packet wakes the client.

gRPC may close a socket at any time, and another file may get its number. That does no harm: at worst,
another socket is corked for the same moment.
"""

from __future__ import annotations

import socket
import time
from collections import Counter
from collections.abc import Iterable

from raftstate.server.rpc.port.sockets import open_files, set_option, with_address

WRITES_MIN = 3
"""Fewer writes to a peer don't pay for the two system calls."""
SEARCH_FRACTION = 0.002
"""Searches take at most this fraction of the time, however many peers come and go."""
PEERS_MAX = 4_096
_TCP_CORK = 3


class Corks:
    """The sockets of some peers. A peer is "host:port", or "[host]:port"."""

    def __init__(self) -> None:
        self._files: dict[str, int | None] = {}
        self._next_search_s = 0.0

    def cork(self, peers: Iterable[str]) -> list[int]:
        """Hold back the next writes. `peers` names the peer of each. Give the result to `uncork`."""
        files = []
        for peer, writes in Counter(peers).items():
            if writes >= WRITES_MIN and (file := self._file_of(peer)) is not None:
                set_option(file, socket.IPPROTO_TCP, _TCP_CORK, 1)
                files.append(file)
        return files

    def uncork(self, files: Iterable[int]) -> None:
        """Send the writes that were held back."""
        for file in files:
            set_option(file, socket.IPPROTO_TCP, _TCP_CORK, 0)

    def _file_of(self, peer: str) -> int | None:
        if peer not in self._files and (began_s := time.monotonic()) >= self._next_search_s:
            if len(self._files) >= PEERS_MAX:
                self._files.clear()
            began_cpu_s = time.thread_time()
            self._files[peer] = next(with_address(open_files(), peer, of_peer=True), None)
            self._next_search_s = began_s + (time.thread_time() - began_cpu_s) / SEARCH_FRACTION
        return self._files.get(peer)
