"""Scrubs a folder in portions, because its programs may all end before a pass of the `Scrubber` does.

Each program that closes the folder checks some rows, and stores in the file `scrub` where the next one goes
on. Nobody has followed the changes in between, so the last portion adds up all keys in one transaction. That
reads only the index.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec

from raftstate._util.logs import get_logger
from raftstate._util.threads import to_thread
from raftstate.errors import DataLossError
from raftstate.server.machine.rows.layout import VanishedError
from raftstate.server.machine.verify import Scrub, ScrubPosition, check_sums
from raftstate.server.node.environment import Clock
from raftstate.server.storage.files import durable_write, read_checksummed, with_checksum
from raftstate.server.storage.state.state import StateStore

log = get_logger(__name__)

PROGRESS = "scrub"
SLICES = 16
"""A portion: about 8,000 small rows, or 30 ms."""
REST_MS = 86_400_000
"""The pause after a pass."""


class _Progress(msgspec.Struct, frozen=True):
    position: ScrubPosition | None = msgspec.field(default=None, name="place")
    """Where the pass goes on; None: at its beginning."""
    passed_ms: int = 0
    """The time of day at which the last pass has ended."""
    has_damage: bool = False


class Portions:
    """The scrub of one folder. `on_damage`: as for `Scrubber`."""

    def __init__(
        self, state: StateStore, clock: Clock, on_damage: Callable[[DataLossError, bool], object]
    ) -> None:
        self._state = state
        self._clock = clock
        self._on_damage = on_damage

    @property
    def _path(self) -> Path:
        # The file names a key. In the state's own directory, it goes when an erase replaces the state.
        return self._state.path / PROGRESS

    @property
    def has_found_damage(self) -> bool:
        """Whether the last portion has found damage. The next one looks at the same rows."""
        return self._read().has_damage

    async def scrub(self) -> None:
        """Scrub the next portion, if one is due. Raises `StorageError` and `ClosedError`."""
        path = self._path
        before = self._read()
        now_ms = self._clock.wall_ns() // 1_000_000
        if abs(now_ms - before.passed_ms) < REST_MS:
            return
        try:
            position = await to_thread(self._check, before.position)
            after = _Progress(position, now_ms if position is None else 0)
        except DataLossError as error:
            log.error("scrub found damage", error=str(error))
            self._on_damage(error, isinstance(error, VanishedError))
            after = _Progress(before.position, has_damage=True)
        if after != before and path == self._path:
            await to_thread(durable_write, path, with_checksum(msgspec.msgpack.encode(after)))

    def _read(self) -> _Progress:
        stored = read_checksummed(self._path)
        return msgspec.msgpack.decode(stored, type=_Progress) if stored else _Progress()

    def _check(self, position: ScrubPosition | None) -> ScrubPosition | None:
        """Check a portion, on a thread. Return where the next one begins; None: the pass is complete."""
        with self._state.read() as tables:
            scrub = Scrub(None)
            if position is not None:
                scrub.skip_to(tables, position)
            for _ in range(SLICES):
                scrub.step(tables)
                if scrub.is_done:
                    check_sums(tables)
                    return None
            return scrub.position
