"""Notices when a node's name leads to another IP address.

A machine that has vanished sends no reset, so its connections only look slow for 15 seconds. The node may be
back elsewhere long before that, as a pod is. So a client looks the name up again while the node is silent.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftstate._util.address import split_address
from raftstate._util.threads import to_thread

LOOKUP_S = 0.25
"""The time between two lookups of a silent node's name."""


class Names:
    """The IP addresses behind host names. `on_move`: gets a host:port that has lost one of them."""

    def __init__(self, on_move: Callable[[str], None]) -> None:
        self._on_move = on_move
        self._found: dict[str, frozenset[str]] = {}
        self._looking_up: set[str] = set()
        self._looked_up_at: dict[str, float] = {}

    @contextmanager
    def waiting_for(self, address: str) -> Iterator[None]:
        """Look a node's name up while a call that is usually quick takes long, and after it has failed."""
        if not _is_name(_host(address)):
            yield
            return
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def repeat() -> None:
            nonlocal timer
            self._look_up(address)
            timer = loop.call_later(LOOKUP_S, repeat)

        timer = loop.call_later(LOOKUP_S, repeat)
        if address not in self._found:
            self._look_up(address)
        try:
            yield
        except Exception:
            self._look_up(address)
            raise
        finally:
            timer.cancel()

    def drop(self, address: str) -> None:
        """Forget what was found for an address."""
        self._found.pop(address, None)
        self._looked_up_at.pop(address, None)

    def _look_up(self, address: str) -> None:
        now = asyncio.get_running_loop().time()
        if address not in self._looking_up and now >= self._looked_up_at.get(address, 0) + LOOKUP_S / 2:
            self._looking_up.add(address)
            self._looked_up_at[address] = now
            to_thread(_resolve, _host(address)).add_done_callback(partial(self._looked_up, address))

    def _looked_up(self, address: str, lookup: asyncio.Future[frozenset[str]]) -> None:
        self._looking_up.discard(address)
        if not lookup.cancelled() and (found := lookup.result()):
            before = self._found.get(address, found)
            self._found[address] = found
            if before - found:
                self._on_move(address)


def _host(address: str) -> str:
    return split_address(address.rpartition("://")[2])[0]  # an etcd's address includes the scheme


def _is_name(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host != "localhost"
    return False


def _resolve(host: str) -> frozenset[str]:
    """Return a name's addresses; none: it has none at the moment, as while a pod is away."""
    try:
        return frozenset(str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    except (OSError, UnicodeError):
        return frozenset()
