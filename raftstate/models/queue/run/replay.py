"""Keeps a job's function from writing its log and its progress again when it reruns after a wait.

A resumed run is a *replay* until it passes a wait that was open, or makes a new call (a step, wait or child).
But code outside steps may take a different path, as a polling loop does. So log lines are held back rather
than dropped: if a new call or the function's end comes next, no earlier run has written them.
"""

from __future__ import annotations

from raftstate.protocol.operations import Put

END = "the end of the function"
"""Stands for the open call of a function that runs again although it has returned."""


class Replay:
    """The log and the progress of one run. `resumes_after`: see `JobRecord`."""

    def __init__(self, resumes_after: tuple[str, ...] | None) -> None:
        self.is_on = resumes_after is not None
        self._open = resumes_after or ()
        self._since_call: dict[object, dict[bytes, Put]] = {}
        """For each task, the rows since its last call."""
        self._before_call: dict[object, dict[bytes, Put]] = {}
        """For each task, the rows between its last two calls."""

    def was_open(self, name: str) -> bool:
        """Return whether the last run was left in this call."""
        return name in self._open

    def hold(self, task: object, row: Put) -> None:
        """Hold a row back."""
        self._since_call.setdefault(task, {})[row.key] = row

    def note_call(self, task: object) -> None:
        """Take note that a task makes a named call."""
        self._before_call[task] = self._since_call.pop(task, {})

    def rows_before(self, task: object, name: str) -> list[Put]:
        """Return the rows that are to be written, because a task has got to this call without a result."""
        rows = self._before_call.pop(task, {})
        return [] if self.was_open(name) else list(rows.values())

    def last_rows(self) -> list[Put]:
        """Return the rows that are to be written, because the function has ended."""
        return list(self._since_call.pop(None, {}).values()) if self.is_on and not self.was_open(END) else []
