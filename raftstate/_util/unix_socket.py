"""Unix sockets at paths of any length. The system takes about a hundred bytes, and folders are longer."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PATH_BYTES_MAX = 103
"""The limit of macOS. Linux takes 107."""
_DESCRIPTORS = "/proc/self/fd"


def listen(path: Path) -> socket.socket:
    """Return a listening socket, in place of a file that a killed process has left. Raises `OSError`."""
    path.unlink(missing_ok=True)
    with _socket(path) as (listener, name):
        listener.bind(name)
        listener.listen(socket.SOMAXCONN)
    return listener


def connect(path: Path) -> socket.socket:
    """Return a connected socket, without waiting.

    Raises `OSError`: `BlockingIOError` if somebody listens there, but has too many connections to accept.
    """
    with _socket(path) as (connection, name):
        connection.connect(name)
    return connection


def is_listening(path: Path) -> bool:
    """Return whether a process listens at a path. It may not be answering."""
    try:
        connect(path).close()
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return True


@contextmanager
def _socket(path: Path) -> Iterator[tuple[socket.socket, str]]:
    made = socket.socket(socket.AF_UNIX)
    try:
        made.setblocking(False)
        with _short_name(path) as name:
            yield made, name
    except BaseException:
        made.close()
        raise


@contextmanager
def _short_name(path: Path) -> Iterator[str]:
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        yield str(path)
    elif os.path.isdir(_DESCRIPTORS):  # this also works where nothing but the folder is writable
        folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield f"{_DESCRIPTORS}/{folder}/{path.name}"
        finally:
            os.close(folder)
    else:
        with tempfile.TemporaryDirectory(dir="/tmp") as private:  # TMPDIR is long on macOS
            os.symlink(path.parent.absolute(), f"{private}/d")
            yield f"{private}/d/{path.name}"
