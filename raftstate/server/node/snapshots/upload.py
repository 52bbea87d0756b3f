"""Sends a snapshot's file to another node, as fast as that node requests it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raftstate.server.node.environment import SnapshotDisk, SnapshotFile

CHUNK_BYTES = 64 << 10
"""The maximum size of the data in one frame. Other messages to that node wait for at most one frame."""
WINDOW_BYTES_MAX = 1 << 20
"""The maximum size that is sent for one request, however much was requested."""
PULLS_MAX = 4
"""The maximum number of a node's waiting requests. The node repeats those that are dropped."""


class Upload:
    """Sends one file to one node.

    Args:
        disk: reads the file.
        file: a snapshot of this node.
        send: sends (offset, bytes); returns False if they were not sent.
        failed: called if the file can't be read.
    """

    def __init__(
        self,
        disk: SnapshotDisk,
        file: SnapshotFile,
        send: Callable[[int, bytes], bool],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._disk = disk
        self.file = file
        self._send = send
        self._failed = failed
        self.asked_to = 0
        """All bytes before this offset were requested."""
        self._pulls: deque[tuple[int, int]] = deque()
        self._is_reading = False
        self._is_stopped = False

    def pull(self, offset: int, size_bytes: int) -> None:
        """Send some bytes soon. Bytes outside of the file are ignored."""
        size_bytes = min(size_bytes, WINDOW_BYTES_MAX, self.file.size_bytes - offset)
        if offset < 0 or size_bytes <= 0:
            return
        self.asked_to = max(self.asked_to, offset + size_bytes)
        if len(self._pulls) < PULLS_MAX:
            self._pulls.append((offset, size_bytes))
            self._read_next()

    def _read_next(self) -> None:
        if self._is_reading or not self._pulls:
            return
        self._is_reading = True
        offset, size_bytes = self._pulls.popleft()

        def read(data: bytes | BaseException) -> None:
            self._is_reading = False
            if self._is_stopped:
                return
            if isinstance(data, BaseException):
                self._failed(data)
                return
            for at in range(0, len(data), CHUNK_BYTES):
                if not self._send(offset + at, data[at : at + CHUNK_BYTES]):
                    break  # the node will request it again
            self._read_next()

        self._disk.read(self.file, offset, size_bytes, read)

    def stop(self) -> None:
        """Send nothing more."""
        self._is_stopped = True
        self._pulls.clear()
