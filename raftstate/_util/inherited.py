"""Keeps a forked child from holding its parent's sockets open. Otherwise the other end would not notice when
the parent closes a connection, or dies.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import Protocol


class _Socket(Protocol):
    def fileno(self) -> int: ...


_inodes: dict[int, tuple[int, int]] = {}
"""Descriptor -> its socket's device and inode. These show whether the number was reused since."""


def leave_to_parent(connection: _Socket) -> None:
    """Close a socket in each child that is forked while the socket is open."""
    if sys.platform != "win32":
        _inodes[connection.fileno()] = _inode(connection.fileno())


def _inode(descriptor: int) -> tuple[int, int]:
    found = os.fstat(descriptor)
    return found.st_dev, found.st_ino


def _in_child() -> None:
    while _inodes:
        descriptor, inode = _inodes.popitem()
        with suppress(OSError):  # it is closed; or no descriptor is free, and it lives as long as this child
            if _inode(descriptor) == inode:
                devnull = os.open(os.devnull, os.O_RDWR)
                # Keep the number in use, because the socket's object still closes it.
                os.dup2(devnull, descriptor, inheritable=False)
                os.close(devnull)


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_in_child)
