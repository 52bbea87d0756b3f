"""Runs a generator in a child process, one step at a time.

A thread that runs much Python competes with the event loop for the GIL. A child process doesn't. It takes a
step only when its parent asks for one. So the parent sets the pace, and a child whose parent has died ends
after its present step. The child must only read: then it can be killed at any time.
"""

from __future__ import annotations

import gc
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from raftstate._util.inherited import leave_to_parent
from raftstate.errors import RaftstateError, StorageError

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

T = TypeVar("T")

POLL_S = 0.1
BUFFER_BYTES = 1 << 20
NICENESS = 5
"""On a busy processor, the child gets a third of another process's time. At 10 it hardly made progress."""

_PROGRAM = f"import {__name__} as steps; steps.serve()"
_READY = 0
_ITEM = 1
_END = 2
_ERROR = 3


def _installation() -> tuple[int, int]:
    found = os.stat(__file__)
    return found.st_ino, found.st_mtime_ns


_INSTALLATION = _installation() if os.path.exists(__file__) else None
"""Changes when the package is installed anew. A child would then run other code than its parent."""


class NoChildError(Exception):
    """No child can do the work, and it has not begun. Do it in this process."""


@contextmanager
def in_child(
    steps: Callable[..., Iterator[T]], *arguments: object, fds: Sequence[int], waiting: Callable[[], None]
) -> Iterator[Iterator[T]]:
    """Start a child, and give the items of `steps(*arguments)`. Leaving the block kills the child.

    Args:
        steps: a generator function at the top of a module. Its arguments and items are pickled.
        fds: descriptors that the child gets, under the same numbers.
        waiting: called regularly while a step takes long. It may raise to stop.

    Raises `NoChildError` when the block is entered. The items raise each `RaftstateError` of `steps`, and
    `StorageError` if the child dies.
    """
    try:
        from multiprocessing.connection import Connection  # this needs descriptors, too

        process, ours = _start(fds)
    except (OSError, ImportError) as error:
        raise NoChildError(str(error)) from error
    connection = Connection(ours.detach())
    try:
        # The arguments may be large. Sending them to a child that is still starting could not be given up.
        for request in (None, (steps, arguments)):
            if _ask(connection, request, waiting) != (_READY, _INSTALLATION):
                raise NoChildError(f"{sys.executable} doesn't run the same raftstate as this process")
        yield _items(connection, process, waiting)
    finally:
        connection.close()
        process.kill()
        process.wait()


def _start(fds: Sequence[int]) -> tuple[subprocess.Popen[bytes], socket.socket]:
    # Under uWSGI, or in a bundled application, `sys.executable` would start that application again.
    if _INSTALLATION is None or not Path(sys.executable or "").name.lower().startswith("python"):
        raise NoChildError(f"this program doesn't run in a plain Python, but in {sys.executable}")
    if {0, 1} & set(fds):
        raise NoChildError("this program has closed its standard input or output")
    ours, theirs = socket.socketpair()
    try:
        with theirs:
            for end in (ours, theirs):  # a default timeout, or gevent, makes sockets non-blocking
                os.set_blocking(end.fileno(), True)
            with suppress(OSError):  # with less, both processes wake several times for a large item
                theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
            leave_to_parent(ours)
            process = subprocess.Popen(
                [sys.executable, "-P", "-c", _PROGRAM],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                pass_fds=fds,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(_module_folders())},
                start_new_session=True,  # Ctrl-C is for the parent
            )
    except BaseException:
        ours.close()
        raise
    return process, ours


def _module_folders() -> list[str]:
    """Return where the child finds its modules. A relative entry of `sys.path` is left out: after a `chdir`,
    the child would run a stranger's files in place of modules that this process has imported long ago."""
    folders = [folder for folder in sys.path if isinstance(folder, str) and os.path.isabs(folder)]
    own = str(Path(__file__).parents[__name__.count(".")])
    return folders if own in folders else [own, *folders]


def _send(connection: Connection, request: object) -> None:
    """Send a request. If the child has died, the next read notices it."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])  # some programs let it end them
    try:
        connection.send(request)
    except ConnectionError:
        if signal.SIGPIPE in signal.sigpending():
            signal.sigwait([signal.SIGPIPE])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _ask(connection: Connection, request: object, waiting: Callable[[], None]) -> tuple[int, Any] | None:
    """Send a request, and return the answer. None: the child has died."""
    _send(connection, request)
    while not connection.poll(POLL_S):
        waiting()
    try:
        answer: tuple[int, Any] = connection.recv()
    except (EOFError, OSError):
        return None
    return answer


def _items(
    connection: Connection, process: subprocess.Popen[bytes], waiting: Callable[[], None]
) -> Iterator[Any]:
    while answer := _ask(connection, None, waiting):
        kind, content = answer
        if kind == _END:
            return
        if kind == _ERROR:
            raise content
        yield content
    status = process.wait()
    how = f"was killed by signal {-status}" if status < 0 else f"has ended with status {status}"
    raise StorageError(f"the node's child process {how}; it may have lacked memory, or met a failing disk")


def serve() -> None:
    """Be the child. Its standard input is the connection to the parent."""
    from multiprocessing.connection import Connection

    connection = Connection(0)
    gc.disable()  # its steps make many objects, and no cycles
    with suppress(OSError):  # a sandbox may forbid it
        os.nice(NICENESS)
        # Outside of cgroups, Linux shares the processors among sessions first.
        Path("/proc/self/autogroup").write_text(str(NICENESS))
    with suppress(EOFError, ConnectionError):  # the parent has gone
        connection.recv()
        connection.send((_READY, _INSTALLATION))
        steps, arguments = connection.recv()
        connection.send((_READY, _INSTALLATION))
        connection.recv()
        try:
            for item in steps(*arguments):
                connection.send((_ITEM, item))
                connection.recv()
        except RaftstateError as error:
            connection.send((_ERROR, error))
        else:
            connection.send((_END, None))
