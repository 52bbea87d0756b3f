"""Protects sessions, serials, threads and sockets that a forked child inherits from its parent.

If a child continued with its parent's serials, its writes would get the parent's answers. If it continued to
use gRPC, it would also break the parent, because they share the descriptors that wake gRPC's pollers, and the
threads behind them only exist in the parent. So each client starts over in a child, and a child whose
parent has used grpcio does without it (`connection.forked_channels`).
"""

from __future__ import annotations

import os
import sys
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Protocol

# gRPC's own fork handlers restart its threads in the child. Half of the children then crash (SIGSEGV, grpcio
# 1.85), even without making a call. gRPC reads this variable when it is imported. If somebody has set it, or
# imported gRPC earlier, their choice counts.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# By default, gRPC also prints a message for each node that stops normally.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


class _Resettable(Protocol):
    def _reset_after_fork(self) -> None:
        """Start over. Called in a forked child before any other code."""


class _Process:
    """Records whether this process and its parent have used gRPC."""

    def __init__(self) -> None:
        self.has_channels = False
        """Whether this process has opened a gRPC channel, or was forked from one that had."""
        self.others_use_grpc = False
        """Whether another library was using grpcio when this process last forked."""
        self.inherited = False
        """Whether the parent had used grpcio before the fork."""


_process = _Process()
_resettables: weakref.WeakSet[_Resettable] = weakref.WeakSet()

kept: list[object] = []
"""Objects that a child keeps and never touches. Closing the parent's channels would shut down shared
sockets.
"""


def reset_in_child(owner: _Resettable) -> None:
    """Call `owner._reset_after_fork()` in each process forked from now on, as long as `owner` exists."""
    _resettables.add(owner)


def may_use_grpc() -> bool:
    """Return whether this process may use grpcio, and record that it does."""
    _process.has_channels = True
    return not _process.inherited


def uses_grpc() -> bool:
    """Return whether this process itself has opened a channel."""
    return _process.has_channels and not _process.inherited


def _runs_grpc_threads() -> bool:
    """Return whether grpcio is at work, as for a cloud's SDK. Only Linux shows the names of threads."""
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with suppress(OSError):  # it has ended
                if Path(f"/proc/self/task/{thread}/comm").read_bytes().startswith(b"grpc_global_tim"):
                    return True
    return False


def _before_fork() -> None:
    _process.others_use_grpc = not _process.has_channels and _runs_grpc_threads()


def _in_child() -> None:
    _process.inherited = _process.has_channels = _process.has_channels or _process.others_use_grpc
    for owner in list(_resettables):
        owner._reset_after_fork()


if sys.platform != "win32":
    os.register_at_fork(before=_before_fork, after_in_child=_in_child)
