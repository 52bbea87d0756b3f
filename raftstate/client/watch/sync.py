"""Watches for threads."""

from __future__ import annotations

import threading
from datetime import timedelta
from time import monotonic
from typing import Self

from raftstate._util.sync_wrapper import Run, UntilClosed, until_cancelled
from raftstate.client.watch.inbox import WatchEvent
from raftstate.client.watch.watch import AsyncWatch
from raftstate.errors import ClosedError


class Watch(UntilClosed[AsyncWatch]):
    """A watch for threads; see `AsyncWatch`. `Client.watch` makes it.

        with store.watch(prefix="jobs/") as watch:
            for event in watch:
                ...

    Several threads may share a watch; each event goes to one of them. `close` may be called from any thread,
    and ends the iteration in all threads.
    """

    def __init__(self, inner: AsyncWatch, run: Run) -> None:
        super().__init__(inner, run)
        self._taking = threading.RLock()  # a signal handler may take an event while its thread does
        if not inner._has_start:
            self.__enter__()

    @property
    def revision(self) -> int:
        """All events up to and including this revision have been delivered; see `AsyncWatch.revision`."""
        return self._async.revision

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> WatchEvent:
        def next_before(end: float | None) -> WatchEvent:
            return self._next(None if end is None else max(0.001, end - monotonic()), confirms=False)

        try:
            return until_cancelled(next_before)
        except ClosedError:
            if self._async.closed:
                raise StopIteration from None
            raise

    def next(self, timeout: float | timedelta | None = None) -> WatchEvent:
        """Return the next event; see `AsyncWatch.next`."""
        return self._next(timeout, confirms=True)

    def _next(self, timeout: float | timedelta | None, confirms: bool) -> WatchEvent:
        begun_s: float | None = None
        while True:
            # Taken on this thread, so that an interrupted call (Ctrl-C) loses no event, and few calls need
            # the loop.
            with self._taking:
                event = self._async._take()
            if event is not None:
                return event
            now_s = monotonic()
            begun_s = now_s if begun_s is None else begun_s
            self._run(self._async._arrival(timeout, now_s - begun_s, confirms))
