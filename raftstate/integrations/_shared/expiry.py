"""Deletes rows that have expired, once or regularly."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from threading import Event, Thread

import raftstate
from raftstate._util.logs import hiding_logger
from raftstate.errors import ClosedError, RaftstateError
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store, clocks_of, compare_clocks
from raftstate.models.base.tuples import prefix_range

_DELETES_AT_ONCE = 500


async def sweep(
    store: Store, kind: str, expires_s: Callable[[Row], float], now: Callable[[], float] = time.time
) -> int:
    """Delete the expired rows of a kind, except those that are written meanwhile. Return how many.

    `expires_s`: returns a row's deadline, in seconds since 1970; 0: none. It must have passed by this
    machine's clock, `now`, and by the store's.
    """

    async def delete(key: bytes, revision: int) -> bool:
        same = raftstate.where(key).mod_revision == revision  # without the row, which may be large
        return (await store.txn().when(same).then(raftstate.Delete(key)).commit()).succeeded

    await compare_clocks(store, None)
    earlier_clock_s = now() + min(clocks_of(store).apart_ms, 0) / 1_000
    rows = scan(store, *prefix_range((kind,)))
    expired = [(row.key, row.mod_revision) async for row in rows if 0 < expires_s(row) <= earlier_clock_s]
    return sum(await gather_in_batches(lambda each: delete(*each), expired, _DELETES_AT_ONCE))


class Sweeper:
    """Calls `sweep` regularly on a thread of its own, until it is stopped or the client is closed.

    `future`: has no error when the thread has ended. Cancelling it stops the sweeper, too.
    """

    def __init__(self, sweep: Callable[[], int], interval_s: float) -> None:
        self._sweep = sweep
        self._interval_s = interval_s
        self._stopping = Event()
        self.future: Future[None] = Future()
        self.future.add_done_callback(lambda _: self._stopping.set())
        self._thread = Thread(target=self._run, name="ttl-sweeper", daemon=True)
        self._thread.start()

    @property
    def runs(self) -> bool:
        """Whether the sweeper is running, and has not been asked to stop."""
        return not self._stopping.is_set()

    def stop(self, timeout: float | None) -> bool:
        """Stop it. Return False if its thread has not ended after `timeout` seconds; None: wait for it."""
        self._stopping.set()
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while not self._stopping.wait(self._interval_s):
            try:
                self._sweep()
            except ClosedError:
                self._stopping.set()
            except RaftstateError as error:
                hiding_logger("raftstate.integrations.expiry").warning(
                    "expired items are not deleted yet: %s", error
                )
        if self.future.set_running_or_notify_cancel():
            self.future.set_result(None)
