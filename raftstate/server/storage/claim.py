"""Keeps a second process out of a data directory where the lock can't, as across a VM's shared folder.

A lock reaches the processes on one *side* of a share (`mounts.lock_scope`). So its holder also makes an empty
file `host-SIDE-PID-RANDOM`, its claim, and holds the directory for as long as that file exists.

- An opener makes its claim first, and then looks for others. So of two openers, at least one sees the other.
- A claim of the opener's own side was left by a dead process, because the opener has that side's lock.
- A running node removes all other claims once a second. An opener on another side gives up when it sees that.
- If that doesn't happen, the holder is dead or paused, and the opener removes its claim. A paused holder may
  still finish a write, so the opener goes on in copies of the files.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import xxhash

from raftstate._util.mounts import LOCAL, lock_scope
from raftstate._util.permissions import data_opener
from raftstate._util.shortages import FULL

_NAME = re.compile(r"host-[0-9a-f]{8}-\d+-[0-9a-f]{8}")
ANSWER_S = 5.0
"""How long a holder on another side has to show that it runs."""
_POLL_S = 0.05


class Claim:
    """The claim of this process, which has the directory's lock. All methods raise `OSError`."""

    def __init__(self, directory: Path) -> None:
        scope = lock_scope(directory)
        self._directory = directory
        self._directory_stat = directory.stat()
        self._is_local = scope == LOCAL
        self._side = f"host-{xxhash.xxh32_hexdigest(scope.encode())}-"
        self._file = directory / f"{self._side}{os.getpid()}-{secrets.token_hex(4)}"
        self._is_made = False

    def take(self, fence: Callable[[], None]) -> bool:
        """Return False if a process on another side holds the directory. This may block for `ANSWER_S`.

        `fence`: called before the directory is taken from a silent holder.
        """
        self._make()
        end = time.monotonic() + ANSWER_S
        while True:
            claims = self._claims()
            if all(claim.name.startswith(self._side) for claim in claims):
                break
            if self._file not in claims:
                return False
            if time.monotonic() >= end:
                fence()
                break
            time.sleep(_POLL_S)
        self._remove_others(claims)
        return not self.why_lost()

    def why_lost(self) -> str:
        """Return why the directory is no longer this process's; empty: it still is."""
        moved = f"{self._directory} was deleted or moved while it was open"
        try:
            if not os.path.samestat(self._directory_stat, os.stat(self._directory)):
                return moved
        except (FileNotFoundError, NotADirectoryError):
            return moved
        if self._is_made and not self._exists():
            return f"{self._directory} was emptied, or taken over by another process, while it was open"
        return ""

    def check(self) -> None:
        """Raise ESTALE if the directory is no longer this process's."""
        reason = self.why_lost()
        if reason:
            raise OSError(errno.ESTALE, reason)

    def defend(self) -> None:
        """Like `check`, and turn away the openers on other sides."""
        self.check()
        self._make()
        self._remove_others(self._claims())

    def release(self) -> None:
        """Give the directory up."""
        self._file.unlink(missing_ok=True)

    def _make(self) -> None:
        if self._is_made:
            return
        try:
            os.close(data_opener(self._file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC))
        except OSError as error:
            if error.errno not in FULL:  # a full disk must not keep readers out; `defend` tries again
                raise
        else:
            self._is_made = True

    def _exists(self) -> bool:
        with suppress(FileNotFoundError):
            if not self._is_local:
                os.utime(self._file)  # a share may answer a mere `stat` from its cache
            return os.stat(self._file).st_nlink > 0
        return False

    def _claims(self) -> list[Path]:
        return [self._directory / name for name in os.listdir(self._directory) if is_claim(name)]

    def _remove_others(self, claims: list[Path]) -> None:
        for claim in claims:
            if claim != self._file:
                claim.unlink(missing_ok=True)


def is_claim(name: str) -> bool:
    """Whether a file in a data directory is a claim."""
    return _NAME.fullmatch(name) is not None
