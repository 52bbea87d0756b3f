"""Decides which of the processes that name a folder runs its node.

The process that holds the data directory's lock is the host. It listens on the directory's socket from just
after it has locked the directory until just before it unlocks it. The others are its guests. A holder without
a socket does not share: it is an offline command, or on a network file system.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack, nullcontext, suppress

from raftstate._util import unix_socket
from raftstate.config.folder import locked_folder
from raftstate.config.settings import NodeSettings
from raftstate.errors import FailedPreconditionError
from raftstate.protocol.framing import HAND_OVER, OPENING_BYTES_MAX, Frames, Kind, opening
from raftstate.server.app.stores import open_directory
from raftstate.server.storage.directory import SOCKET, DataDirectory

SOCKET_S = 2.0
"""A holder that shares has its socket within this time, even on a busy machine."""
HAND_OVER_S = 10.0
"""How long a host may take to hand the folder over."""
_POLL_S = 0.005


async def lock_or_find_host(settings: NodeSettings) -> DataDirectory | None:
    """Lock a node's data directory, and share it if the node is alone. None: another process is its host.

    Raises the errors of `open_directory`, also if the lock's holder does not share.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + SOCKET_S
    while True:
        try:
            return _lock(settings)
        except FailedPreconditionError as error:
            if "pid" not in error.detail or not _is_alone(settings):
                raise
            if unix_socket.is_listening(settings.data_path / SOCKET):
                return None
            if loop.time() >= deadline_s:
                raise
        await asyncio.sleep(_POLL_S)


async def take_directory(settings: NodeSettings, unless: str | None = None) -> DataDirectory | None:
    """Lock a node's data directory, for a process that must be the host because it opens ports. A program
    that hosts the folder hands it over, and goes on as a guest.

    Returns None if the host refuses for the reason `unless`. Raises the errors of `open_directory`, also if
    the host refuses for another reason, or does not answer.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + HAND_OVER_S
    while (directory := await lock_or_find_host(settings)) is None:
        refusal = await _ask_for_folder(settings, deadline_s)
        if refusal == unless:
            return None
        if refusal or loop.time() >= deadline_s:
            return _lock(settings)  # its error names the host
        await asyncio.sleep(_POLL_S)
    return directory


async def _ask_for_folder(settings: NodeSettings, deadline_s: float) -> str:
    """Ask the host to leave the folder to this process, by a time of the loop's clock. Return why it won't;
    empty: it is stopping, or gone.
    """
    answer = None
    try:
        async with asyncio.timeout_at(deadline_s):
            with suppress(ConnectionError, FileNotFoundError, BlockingIOError):
                _, frames = await asyncio.get_running_loop().create_connection(
                    lambda: Frames(OPENING_BYTES_MAX), sock=unix_socket.connect(settings.data_path / SOCKET)
                )
                try:
                    frames.send(Kind.OPEN, opening(0, HAND_OVER))
                    answer = await frames.receive()
                finally:
                    frames.abort()
    except TimeoutError:
        return "it does not answer"
    return "" if answer is None else answer.body.decode()


def _is_alone(settings: NodeSettings) -> bool:
    return len(settings.cluster.members) == 1 and not settings.join


def _lock(settings: NodeSettings) -> DataDirectory:
    if not _is_alone(settings):
        return open_directory(settings)
    # Others would take a directory that is half made for one that holds foreign files.
    file = settings.config_file
    is_new = not os.path.exists(settings.data_path / "identity")
    with ExitStack() as undo:
        with locked_folder(file.parent) if is_new and file is not None else nullcontext():
            directory = open_directory(settings)
            undo.callback(directory.close)
            directory.share()
        undo.pop_all()
    return directory
