"""Deletes the history that compactions have made superfluous, in slices between the batches of entries.

Each slice is a transaction on the event loop, and nobody waits for it. So slices are short, with pauses
between them. The pauses get shorter if compactions come faster than the sweep.

A sweep that meets cold pages stays on the thread until it is done, because each aborted slice makes it walk
its window of changes again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass

from raftstate._util.logs import get_logger
from raftstate.server.machine.machine import Machine
from raftstate.server.node.environment import Clock
from raftstate.server.node.files.state_queue import StateQueue
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.waits import ColdError, WaitBudget

log = get_logger("raftstate.node.files.sweep")

SLICE_NS = 3_000_000
"""How long a slice may block the event loop. A batch of entries takes as long."""
THREAD_SLICE_NS = 20_000_000
"""How long a slice on the thread may keep entries from being applied."""
CHANGES = 200
"""Changes in the first slice. It takes about 3 ms if each change also deletes rows of other keys."""
CHANGES_MAX = 2_000
"""The most changes in a slice, even if slices are quick, because the next rows may take longer."""
PAUSE_S = 0.015
"""Pause between two slices. It leaves most of the event loop's time to other work."""
PAUSE_BUSY_S = 0.030
"""Pause between two slices if entries were applied meanwhile."""
PAUSE_S_MIN = 0.003
"""The shortest pause, however far the sweep is behind. It leaves about half of the event loop's time to other
work."""


@dataclass(eq=False, repr=False)
class Sweep:
    """Sweeps one node's state. All methods and callbacks run on the node's event loop.

    Args:
        queue: each slice is a job of its own.
        may_write: returns whether a transaction may begin now. If not, `resume` must be called once it may.
        is_disk_slow: returns whether a commit may wait for the disk.
        needs_before: see `ApplierEvents.needs_before`.
        on_slice: called after each slice.
        failed: called with the error if a slice fails. The sweep then pauses until `resume`.
    """

    machine: Machine
    state: StateStore
    clock: Clock
    queue: StateQueue
    _: KW_ONLY
    may_write: Callable[[], bool]
    is_disk_slow: Callable[[], bool]
    needs_before: Callable[[int], bool]
    on_slice: Callable[[], None]
    failed: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self._is_scheduled = False
        self._changes = CHANGES
        self._budget = WaitBudget()
        self._is_cold = False
        self._is_busy = False
        """Whether entries were applied since the last slice."""
        self._is_pending = False
        self._compactions_behind = 0
        """Number of compactions that came before the sweep had finished earlier ones."""

    def applied(self) -> None:
        """Take note that entries were applied."""
        self._is_busy = True

    def compacted(self) -> None:
        """Take note of a compaction."""
        self._compactions_behind += self._is_pending

    def resume(self) -> None:
        """Schedule the next slice after a pause, if anything is left to sweep."""
        self._is_pending = self.machine.sweep_pending
        if not self._is_pending:
            self._compactions_behind = 0
        elif not self._is_scheduled:
            pause_s = PAUSE_BUSY_S if self._is_busy else PAUSE_S
            # If the sweep didn't keep up, the files would grow as long as the writes go on.
            pause_s = max(PAUSE_S_MIN, pause_s / (1 + self._compactions_behind))
            self._is_busy = False
            self._is_scheduled = True
            self.clock.call_later(pause_s, self._put_slice)

    def _put_slice(self) -> None:
        self.queue.put(self._make_slice)

    def _make_slice(self) -> None:
        self._is_scheduled = False
        if not self.machine.sweep_pending or not self.may_write():
            return  # another state may have replaced the one that was to be swept
        if self.needs_before(self.machine.compacted_revision):
            self.resume()
            return
        if self._is_cold or self.is_disk_slow():
            self._sweep_on_thread(was_tried=False)
            return
        began_ns = self.clock.monotonic_ns()
        try:
            swept = self._sweep()
        except ColdError:
            self._is_cold, self._changes = True, min(self._changes, CHANGES)
            self._sweep_on_thread(was_tried=True)
        except Exception as error:  # noqa: BLE001 - not swallowed: it is passed on
            self.failed(error)
        else:
            self._finish(began_ns, SLICE_NS, swept)

    def _sweep(self) -> int:
        with self.state.write(self._budget) as tables:
            return self.machine.sweep(tables, self._changes)

    def _sweep_on_thread(self, *, was_tried: bool) -> None:
        def sweep() -> int:
            if was_tried:
                with self.state.read() as tables:
                    self.machine.load(tables)
            return self._sweep()

        began_ns = self.clock.monotonic_ns()
        self.queue.end_on_thread(sweep, lambda swept: self._finish(began_ns, THREAD_SLICE_NS, swept))

    def _finish(self, began_ns: int, slice_ns: int, swept: int | BaseException) -> None:
        if isinstance(swept, BaseException):
            self.failed(swept)
            return
        self._set_pace(swept, self.clock.monotonic_ns() - began_ns, slice_ns)
        if not self.machine.sweep_pending:
            self._is_cold = False
            log.info("history deleted", compacted_revision=self.machine.compacted_revision)
        self.on_slice()
        self.resume()

    def _set_pace(self, swept: int, took_ns: int, slice_ns: int) -> None:
        """Make the next slice shorter if this one took too long, or longer if it had time left."""
        if took_ns > slice_ns:
            self._changes = max(1, self._changes // 2)
        elif took_ns < slice_ns // 2 and swept >= self._changes:
            self._changes = min(self._changes * 2, CHANGES_MAX)
