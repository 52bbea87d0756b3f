"""Joins the small writes of gRPC into one packet, by Linux's TCP_CORK. Elsewhere it does nothing.

gRPC sends each answer by itself, and each packet wakes the client. It doesn't tell its sockets, so this
module searches the open files for a peer's address.

gRPC may close a socket at any time, and another file may get its number. That does no harm: at worst,
another socket is corked for the same moment. The module uses only the numbers. A Python socket could close
its file, and closing a duplicate would release the process's locks on that file.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

WRITES_MIN = 3
"""Fewer writes to a peer don't pay for the two system calls."""
SEARCH_FRACTION = 0.002
"""Searches take at most this fraction of the time, however many peers come and go."""
PEERS_MAX = 4_096
_TCP_CORK = 3
_ON, _OFF = (1).to_bytes(4, sys.byteorder), bytes(4)


class Corks:
    """The sockets of some peers. A peer is "host:port", or "[host]:port"."""

    def __init__(self) -> None:
        self._libc = ctypes.PyDLL(None)  # it keeps the interpreter, because these calls never wait
        self._files: dict[str, int | None] = {}
        self._next_search_s = 0.0

    def cork(self, peers: Iterable[str]) -> list[int]:
        """Hold back the next writes. `peers` names the peer of each. Give the result to `uncork`."""
        files = []
        for peer, writes in Counter(peers).items():
            if writes >= WRITES_MIN and (file := self._file_of(peer)) is not None:
                self._libc.setsockopt(file, socket.IPPROTO_TCP, _TCP_CORK, _ON, len(_ON))
                files.append(file)
        return files

    def uncork(self, files: Iterable[int]) -> None:
        """Send the writes that were held back. This fails only for a socket that is closed by now."""
        for file in files:
            self._libc.setsockopt(file, socket.IPPROTO_TCP, _TCP_CORK, _OFF, len(_OFF))

    def _file_of(self, peer: str) -> int | None:
        if peer not in self._files and (began_s := time.monotonic()) >= self._next_search_s:
            if len(self._files) >= PEERS_MAX:
                self._files.clear()
            began_cpu_s = time.thread_time()
            self._files[peer] = self._search(peer) if sys.platform == "linux" else None
            self._next_search_s = began_s + (time.thread_time() - began_cpu_s) / SEARCH_FRACTION
        return self._files.get(peer)

    def _search(self, peer: str) -> int | None:
        host, _, port = peer.rpartition(":")
        found, size = ctypes.create_string_buffer(128), ctypes.c_uint32()
        with suppress(OSError):  # /proc can't be read, or the peer has no plain IP address
            packed = socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host.strip("[]"))
            port_bytes = int(port).to_bytes(2, "big")
            for file in map(int, reversed(os.listdir("/proc/self/fd"))):
                size.value = len(found)
                is_connected = self._libc.getpeername(file, found, ctypes.byref(size)) == 0
                # Both families have the port here. An IPv6 socket shows an IPv4 peer inside its address.
                if is_connected and found.raw[2:4] == port_bytes and packed in found.raw[4 : size.value]:
                    return file
        return None
