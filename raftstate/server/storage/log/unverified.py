"""The part of a log that is verified after the start, so that a start does not take longer for a larger log.

Nobody waits for entries that the state already has durably. They only serve followers that lag behind, and
are verified when they are read for that. But LMDB trusts the pages that it frees, so nothing may be removed
from the log before this part is verified: first its pages, then its records. A read transaction from the time
of opening protects these pages from being reused.
"""

from __future__ import annotations

import threading
import time
from pathlib import Path

import lmdb

from raftstate._util.shortages import is_shortage
from raftstate.errors import ClosedError, DataLossError, RaftstateError
from raftstate.server.raft.errors import Damaged
from raftstate.server.storage.log import format
from raftstate.server.storage.log.rows import stored_record
from raftstate.server.storage.pages.check import check_pages
from raftstate.server.storage.pages.meta_page import MetaPage

_STEPS_AT_ONCE = 32
"""Records, or nodes of pages, between two pauses: about 0.3 ms."""
_PAUSE_S = 0.005
"""Leaves time to a node that has just begun to serve and replays its log. With it, 50,000 records take about
16 s.
"""


class UnverifiedPart:
    """The pages of the commit described by `newest`, which was just opened, and its records from `first` to
    `last`.
    """

    def __init__(
        self, environment: lmdb.Environment, data_file: Path, newest: MetaPage, first: int, last: int
    ) -> None:
        self._transaction = environment.begin(buffers=True)
        self._data_file = data_file
        self._newest = newest
        self._indexes = range(first, last + 1)
        self._lock = threading.Lock()
        """Held by the thread that verifies."""
        self._hurried = False
        self._stopped = False
        self._damaged: tuple[int, ...] | None = None
        self._failure: RaftstateError | None = None
        self._steps = 0

    @property
    def is_verified(self) -> bool:
        """Whether it is verified, with nothing worse than damaged records."""
        return self._damaged is not None

    def verify(self, *, hurry: bool) -> tuple[int, ...]:
        """Verify this part once, or wait until another thread has done it. Any thread may call it.

        Args:
            hurry: make no pauses, whichever thread verifies.

        Returns the indexes of the damaged records, ascending.

        Raises:
            ClosedError: `stop` was called, and nobody is in a hurry.
            DataLossError: more than records is damaged. Later calls raise it again.
            StorageError: the disk failed. Later calls raise it again, unless it was a shortage.
        """
        if hurry:
            self.hurry()
        with self._lock:
            if self._failure is not None:
                raise self._failure
            if self._damaged is None:
                try:
                    check_pages(self._data_file, self._newest, step=self._step)
                    self._damaged = self._damaged_records()
                except ClosedError:
                    raise
                except lmdb.Error as error:
                    self._failure = DataLossError(f"the pages of {self._data_file} are damaged: {error}")
                    raise self._failure from error
                except RaftstateError as error:
                    if not is_shortage(error):
                        self._failure = error
                    raise
                self._transaction.abort()
            return self._damaged

    def hurry(self) -> None:
        """Make the verifying thread skip its pauses. Any thread may call it."""
        self._hurried = True

    def stop(self) -> None:
        """Make the verifying thread stop soon. Any thread may call it."""
        self._stopped = True

    def release(self) -> None:
        """End the read transaction, whether or not everything is verified. No other thread may be
        verifying.
        """
        self._transaction.abort()

    def _damaged_records(self) -> tuple[int, ...]:
        damaged: list[int] = []
        with self._transaction.cursor() as cursor:
            for index in self._indexes:
                self._step()
                value = stored_record(cursor, index)
                try:
                    format.verify_record(index, value)
                except Damaged:
                    damaged.append(index)
        return tuple(damaged)

    def _step(self) -> None:
        self._steps += 1
        if self._steps % _STEPS_AT_ONCE == 0 and not self._hurried:
            if self._stopped:
                raise ClosedError("the log is being closed")
            time.sleep(_PAUSE_S)
