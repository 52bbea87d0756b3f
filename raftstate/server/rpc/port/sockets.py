"""Acts on the sockets of gRPC's core, on Linux. Elsewhere it finds no socket, and so does nothing.

gRPC doesn't tell its sockets, so this module searches the open files for an address. It uses only their
numbers. A Python socket could close its file, and closing a duplicate would release the process's locks on
that file.
"""

from __future__ import annotations

import ctypes
import ipaddress
import os
import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache

_Address = tuple[bytes, int]
"""A packed IP address, and a port."""
_IPV4_IN_IPV6 = bytes(10) + b"\xff\xff"
_SIOCOUTQ = 0x5411
"""Linux's request for the bytes of a socket that its peer has not acknowledged."""
_FAR_MORE_BYTES = 1 << 30
"""Linux lowers this to half of the largest receive buffer."""


@cache
def _libc() -> ctypes.PyDLL:
    return ctypes.PyDLL(None)  # it keeps the interpreter, because these calls never wait


def set_option(file: int, level: int, option: int, value: int) -> None:
    """Set an option of a socket. This fails only for a socket that is closed by now, which does no harm."""
    _libc().setsockopt(file, level, option, value.to_bytes(4, sys.byteorder), 4)


def _option(file: int, option: int) -> int:
    value = ctypes.c_int()
    size = ctypes.c_uint32(4)
    _libc().getsockopt(file, socket.SOL_SOCKET, option, ctypes.byref(value), ctypes.byref(size))
    return value.value


def open_files() -> list[int]:
    """Return the numbers of this process's open files, the newest first."""
    with suppress(OSError):  # /proc can't be read
        if sys.platform == "linux":
            return list(map(int, reversed(os.listdir("/proc/self/fd"))))
    return []


def _packed(address: str) -> _Address:
    """Return the address of a "host:port"; one that no socket has if the host is no IP address."""
    host, _, port = address.rpartition(":")
    try:
        return ipaddress.ip_address(host.strip("[]")).packed.removeprefix(_IPV4_IN_IPV6), int(port)
    except ValueError:
        return b"", -1


def _address_of(file: int, *, of_peer: bool) -> _Address | None:
    found = ctypes.create_string_buffer(128)
    size = ctypes.c_uint32(128)
    if (_libc().getpeername if of_peer else _libc().getsockname)(file, found, ctypes.byref(size)):
        return None
    raw = found.raw
    family = int.from_bytes(raw[:2], sys.byteorder)
    port = int.from_bytes(raw[2:4], "big")
    if family == socket.AF_INET6:
        return raw[8:24].removeprefix(_IPV4_IN_IPV6), port
    return (raw[4:8], port) if family == socket.AF_INET else None


def with_address(files: Iterable[int], address: str, *, of_peer: bool) -> Iterator[int]:
    """Yield the sockets among `files` that have this "host:port" at their own end, or at their peer's."""
    host, port = _packed(address)
    for file in files:
        found = _address_of(file, of_peer=of_peer)
        if found is not None and found[1] == port and (found[0] == host or not any(host)):
            yield file


class PortSockets:
    """The sockets of a server that is about to stop.

    gRPC's core can only stop all at once, and then answers CANCELLED to each call that was on its way. etcd's
    Go client takes that as final. So the node does the first steps itself.
    """

    def __init__(self) -> None:
        self.addresses: list[str] = []
        """Each "host:port" that the server listens on."""
        self._connections: dict[_Address | None, int] = {}
        """By their peers, once no new ones can come."""
        self._delivering: list[tuple[int, _Address | None]] = []
        """Each connection of a client to any port of the node, with its peer."""

    def _own(self, files: list[int]) -> list[int]:
        found = (file for each in self.addresses for file in with_address(files, each, of_peer=False))
        return [file for file in found if _option(file, socket.SO_TYPE) == socket.SOCK_STREAM]

    def close_listeners(self) -> None:
        """Refuse new connections. The core keeps each file's number, which is now an unused socket's."""
        for file in (each for each in self._own(open_files()) if _option(each, socket.SO_ACCEPTCONN)):
            # Without a free descriptor, the port stays open until the core stops.
            with suppress(OSError), socket.socket(socket.AF_UNIX) as unused:
                unused.bind("")
                unused.listen()  # the core may be about to accept, and would log any error
                unused.setblocking(False)
                listener = os.dup(file)
                os.dup2(unused.fileno(), file, inheritable=False)
                _libc().shutdown(listener, socket.SHUT_RDWR)  # a forked child may have it open, too
                os.close(listener)
        self._connections = {_address_of(file, of_peer=True): file for file in self._own(open_files())}

    def disconnect(self, peer: str) -> None:
        """End a peer's connection after the data that was sent to it. Call `close_listeners` first."""
        for file in self._files_of([peer]):
            _libc().shutdown(file, socket.SHUT_WR)

    def disconnect_all(self, but: Iterable[str]) -> None:
        """End all connections, except those from these peers."""
        kept = {_packed(peer) for peer in but}
        for file in self._own(open_files()):
            if _address_of(file, of_peer=True) not in kept:
                _libc().shutdown(file, socket.SHUT_WR)

    def stop_reading(self) -> None:
        """Keep the core from hearing of further data on any connection. It can still send."""
        for file in self._own(open_files()):
            set_option(file, socket.SOL_SOCKET, socket.SO_RCVLOWAT, _FAR_MORE_BYTES)

    def read_from(self, peers: Iterable[str]) -> None:
        """Undo `stop_reading` for the connections of some peers. Call `close_listeners` first."""
        for file in self._files_of(peers):
            set_option(file, socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def watch_deliveries(self, ports: Iterable[int]) -> None:
        """Let `has_undelivered` look at the present connections to these ports, which need not be gRPC's."""
        files = open_files()
        found = (file for port in ports for file in with_address(files, f"0.0.0.0:{port}", of_peer=False))
        self._delivering = [(file, _address_of(file, of_peer=True)) for file in found]

    def has_undelivered(self) -> bool:
        """Return whether the kernel holds data that a client has not received."""
        size = ctypes.c_int()
        return any(
            _libc().ioctl(file, _SIOCOUTQ, ctypes.byref(size)) == 0
            and size.value > 0
            and _address_of(file, of_peer=True) == peer  # it may have been closed
            for file, peer in self._delivering
        )

    def _files_of(self, peers: Iterable[str]) -> Iterator[int]:
        for peer in map(_packed, peers):
            file = self._connections.get(peer)
            if file is not None and _address_of(file, of_peer=True) == peer:  # it may have been closed
                yield file
