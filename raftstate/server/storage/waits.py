"""Limits how long the event loop waits for pages that are not in memory.

LMDB reads through a map, so any row may wait for the disk. A thread for every read would be slow, because
most pages are in memory. So work begins on the loop, in a transaction that has a `WaitBudget`. If the budget
runs out, or a large value is not in memory (`state.large_values`), the transaction raises `ColdError`. The
caller repeats the work on a thread, and begins its later work there until the pages are warm again.
py-lmdb releases the GIL while it finds a row and touches the value's pages, so the loop runs meanwhile.

Only time with a major page fault counts. So a busy CPU never looks like a cold disk.

The loop still waits in these cases. Each takes a limited number of requests to the disk, so it is long only
if the disk is very slow, or hangs at that moment:

- The reads that use up a budget, because nobody can tell in advance that a page of a tree is cold. After warm
  rows, up to 16 cold ones of at most 64 KiB each may be read unnoticed, or 64 written.
- A commit of the state, which reads LMDB's free list and writes to the page cache. Commits move to a thread
  only once pages are cold or a checkpoint is slow.
- The start of any transaction, if the file system is frozen or its journal hangs. LMDB then waits to write to
  its mapped lock file, and py-lmdb holds the GIL while it begins a read. The node looks paused to the others.
- One entry of the log at a time, if the core needs an old term, applies entries that have left memory, or
  first meets a cold one for a follower.
- Rows that are read often or were just written: the metadata, the notes of backups for the metrics, and the
  leases and sessions of a state that is adopted.
- `stat`, `statvfs` and the listing of the data directory. A local file system answers them from memory.
- Single pages that a thread reads with the GIL: the branches of a count, and the last page of about one
  large value in 256, which py-lmdb misses.
- All work, if no thread can be started for it.
- The node's start, stop and halt, and the pages of the program itself.
"""

from __future__ import annotations

import resource
import threading
from time import monotonic

from raftstate._util.threads import in_place_of_thread

STEP_S = 0.001
"""How often a transaction looks for page faults. That takes a system call."""
WAIT_S_MAX = 0.01
WAIT_SHARE = 0.2
"""A budget allows waits of `WAIT_S_MAX` at once, and this share of the time in the long run."""
COLD_S = 2.0
"""How long work stays on threads after it has last exceeded its budget."""

_WHO: int = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # only Linux counts for each thread


class ColdError(Exception):
    """The event loop would wait too long for the disk. Repeat the work on a thread.

    A read transaction stays usable. A write transaction must be aborted.
    """


def major_faults() -> int:
    """Return how often the calling thread has waited for a page."""
    return resource.getrusage(_WHO).ru_majflt


class _Seen(threading.local):
    faults = 0


_seen = _Seen()


def _has_new_faults() -> bool:
    before, _seen.faults = _seen.faults, major_faults()
    return _seen.faults != before


class WaitBudget:
    """The waits of one kind of work, such as reads. Create it on the event loop's thread.

    Threads charge it, too, so work stays on threads while their reads still wait for the disk. They take no
    lock, because a lost charge does no harm.
    """

    def __init__(self) -> None:
        self._loop_thread = threading.get_ident()
        self._repaid_at_s = 0.0
        self._cold_until_s = 0.0
        _has_new_faults()  # those of the start don't count

    def is_cold(self) -> bool:
        """Return whether work should begin on a thread."""
        if self._cold_until_s and monotonic() >= self._cold_until_s:
            self._cold_until_s = 0.0  # so that warm work needs no clock
        return self._cold_until_s > 0.0

    def charge(self, began_s: float) -> bool:
        """Count the time since `began_s` (monotonic) if this thread has new page faults. Return whether so.

        Raises as `exhaust` if that exceeds the budget.
        """
        if not _has_new_faults():
            return False
        now_s = monotonic()
        self._repaid_at_s = max(self._repaid_at_s, began_s) + (now_s - began_s) / WAIT_SHARE
        latest_s = now_s + WAIT_S_MAX / WAIT_SHARE
        if self._repaid_at_s > latest_s:
            self._repaid_at_s = latest_s
            self.exhaust()
        return True

    def exhaust(self) -> None:
        """Send the work to threads for a while. On the event loop, this raises `ColdError`."""
        self._cold_until_s = monotonic() + COLD_S
        if threading.get_ident() == self._loop_thread and not in_place_of_thread():
            raise ColdError
