"""Notices that a file in use was overwritten in place, as by `cp`. SQLite would mix it with the old WAL.

While a file is in use, only a checkpoint changes it, and each checkpoint changes the *phase* in the WAL's
index. So a file that has changed within one phase was overwritten. A *sample* says what the file was like in
a phase. Writers keep the newest in the `-lock` file, because other processes may have slept through the last
checkpoint. The offsets are from SQLite's pages "Database File Format" and "WAL-mode File Format".
"""

from __future__ import annotations

import os
import struct
import threading
from contextlib import suppress
from typing import NamedTuple

from xxhash import xxh3_64, xxh3_64_digest

from raftstate._util.logs import get_logger
from raftstate.engines.sqlite.schema import PAGE_BYTES

_INDEX = struct.Struct("=16xI12xQ56xI28xI")
"""The number of frames, the WAL's salt, and how many frames checkpoints have copied and begun to copy."""
_SAMPLE = struct.Struct("=QqqQ")
_OVERWRITTEN = -1
"""In a sample's `copied`: tells other processes that the file was overwritten."""
_ROOT_PAGES = 10
_DEPTH_MAX = 8
_INTERIOR_PAGES = b"\x02", b"\x05"
"""The first byte of a page that has children. Bytes 8 to 11 name its last child."""

log = get_logger("raftstate.client")


class _Sample(NamedTuple):
    """The file's modification time and hash in a phase, which is `salt` and `copied`.

    `salt` is 0 until the first write to a WAL, so that phase can occur more than once.
    """

    salt: int
    copied: int
    mtime_ns: int
    digest: int

    def contradicts(self, other: _Sample | None) -> bool:
        """Return whether the file has changed within one phase.

        Time and hash must both differ: `touch` changes only the time, and a failing disk only the content.
        """
        if other is None or (other.salt, other.copied) != (self.salt, self.copied):
            return False
        return other.mtime_ns != self.mtime_ns and other.digest != self.digest


class OverwriteCheck:
    """Watches one file for a process. `database`, `index`: descriptors of the file and of its `-shm` file."""

    def __init__(self, path: str, database: int, index: int) -> None:
        self.database = database
        self.index = index
        self.is_blind = False
        """Whether a checkpoint is unfinished, as SQLite assumes after a crash. Then the file may change."""
        self._lock_path = f"{path}-lock"
        self._mutex = threading.Lock()
        self._seen_file: object = None
        self._seen_phase: object = None
        self._sample: _Sample | None = None
        self._shared: _Sample | None = None
        self._is_overwritten = False

    def is_overwritten(self, *, shares: bool = False) -> bool:
        """Check the file. `shares`: also save the sample for other processes, under the writers' lock."""
        with self._mutex:
            try:
                found = os.fstat(self.database)
                is_changed = (found.st_mtime_ns, found.st_size) != self._seen_file
                needs_sample = is_changed or (shares and self._phase() != self._seen_phase)
                if needs_sample and not self._is_overwritten:
                    self._compare(found)
                if shares and self._sample is not self._shared and self._sample and not self._is_overwritten:
                    self._share(self._sample)
            except OSError as error:  # this also runs after a commit, which a full disk must not fail
                log.debug("the file's sample is not up to date", reason=str(error))
            return self._is_overwritten

    def is_known_intact(self) -> bool:
        """Return whether the file is as the last check has found it, and was intact then. Takes no lock."""
        found = os.fstat(self.database)
        return (found.st_mtime_ns, found.st_size) == self._seen_file and not self._is_overwritten

    def read_index(self) -> tuple[int, int, int, int]:
        """Return the fields of `_INDEX`."""
        return _INDEX.unpack(os.pread(self.index, _INDEX.size, 0).ljust(_INDEX.size, b"\0"))

    def _phase(self) -> tuple[int, int | None]:
        """Return the salt and the copied frames. None: a checkpoint or a restart of the WAL is under way."""
        frames, salt, copied, begun = self.read_index()
        return salt, copied if begun == copied <= frames else None

    def _compare(self, found: os.stat_result) -> None:
        """Sample the file, and compare that with this process's last sample and with the shared one."""
        salt, copied = self._phase()
        shared = self._read_shared()
        self.is_blind = copied is None
        self._is_overwritten = shared is not None and (shared.salt, shared.copied) == (salt, _OVERWRITTEN)
        if copied is not None and not self._is_overwritten:
            sample = _Sample(salt, copied, found.st_mtime_ns, self._digest())
            if self._phase() != (salt, copied):  # a checkpoint has run meanwhile
                return
            later = sample._replace(mtime_ns=os.fstat(self.database).st_mtime_ns)
            self._is_overwritten = later.contradicts(self._sample) or later.contradicts(shared)
            if later != sample and not self._is_overwritten:  # its time and hash may not belong together
                return
            self._sample = sample
            if self._is_overwritten:  # programs that start later must not use this WAL, either
                self._share(sample._replace(copied=_OVERWRITTEN))
        self._seen_file = (found.st_mtime_ns, found.st_size)
        self._seen_phase = (salt, copied)

    def _digest(self) -> int:
        """Hash the file's size, and the pages from each table's root to its last leaf.

        Every commit of a change alters one of these pages.
        """
        digest = xxh3_64(b"%d" % os.fstat(self.database).st_size)
        for root in range(1, _ROOT_PAGES + 1):
            number = root
            for _ in range(_DEPTH_MAX):
                page = os.pread(self.database, PAGE_BYTES, max(0, number - 1) * PAGE_BYTES)
                digest.update(page)
                if not page.startswith(_INTERIOR_PAGES):
                    break
                number = int.from_bytes(page[8:12])
        return digest.intdigest()

    def _read_shared(self) -> _Sample | None:
        """Return the sample in the `-lock` file; None: it is missing, half written, or has the salt 0."""
        with suppress(FileNotFoundError), open(self._lock_path, "rb") as file:
            packed = file.read(_SAMPLE.size)
            checksum = file.read()
            if xxh3_64_digest(packed) == checksum and _SAMPLE.unpack(packed)[0]:
                return _Sample(*_SAMPLE.unpack(packed))
        return None

    def _share(self, sample: _Sample) -> None:
        packed = _SAMPLE.pack(*sample)
        with open(self._lock_path, "r+b") as file:
            file.write(packed + xxh3_64_digest(packed))
        self._shared = sample
