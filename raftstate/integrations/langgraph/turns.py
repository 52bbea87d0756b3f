"""Whose turn it is in a thread of LangGraph with delta channels; see `threads`."""

from __future__ import annotations

from typing import NamedTuple

import raftstate
from raftstate.integrations.langgraph.rows import Namespace
from raftstate.models.base.store import Row


class Worker(NamedTuple):
    """A run of a graph in one place.

    Attributes:
        name: differs from run to run; "": there was no checkpoint when it began.
        first: the checkpoint at which it began.
        newest: the newest one then. If that was another, the run is a fork, and has not fallen behind.
        turn: `Entry.turn` then.
        has_deltas: whether the graph had delta channels then.
    """

    name: str = ""
    first: str | None = None
    newest: str | None = None
    turn: int = 0
    has_deltas: bool = False


class Turn:
    """Whether a worker may go on in a place with delta channels.

    There a row names the worker that has stored something last. A worker is refused if another one has stored
    something since it began. Other places have no such row, and all may go on.

    Args:
        place: the place.
        worker: the worker.
        is_last: whether the row names this one, as far as is known without reading it.
    """

    def __init__(self, place: Namespace, worker: Worker, is_last: bool) -> None:
        self._key, self._name = place.worker_key(), worker.name.encode()
        self._worker, self._revision = worker, None if is_last else worker.turn

    def compare(self) -> raftstate.Compare:
        """Return a compare that holds if the row is as expected."""
        last = raftstate.where(self._key)
        return last.value == self._name if self._revision is None else last.mod_revision == self._revision

    def change(self, has_deltas: bool | None = None) -> list[raftstate.Put | raftstate.Delete]:
        """Return what names this worker in the row, or removes the row when there are no delta channels any
        more.

        `has_deltas`: whether there are some; None: as before.
        """
        has_row = self._revision != 0
        if has_deltas or (has_deltas is None and (has_row or self._worker.has_deltas)):
            return [raftstate.Put(self._key, self._name)]
        return [raftstate.Delete(self._key)] if has_row else []

    def is_over(self, row: Row | None) -> bool:
        """Return whether the row tells that another worker has gone on. If not, expect it as it is."""
        self._revision = 0 if row is None else self._worker.turn
        if row is not None and row.value == self._name:
            self._revision = None
        return row is not None and self._revision not in (None, row.mod_revision)
