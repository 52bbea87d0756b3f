"""Keeps two runs from writing in turns to a LangGraph thread with delta channels; see `threads`."""

from __future__ import annotations

from typing import NamedTuple

import raftstate
from raftstate.integrations.langgraph.rows import Namespace
from raftstate.models.base.store import Row


class Worker(NamedTuple):
    """A run of a graph in one namespace.

    Attributes:
        name: differs from run to run; "": there was no checkpoint when it began.
        first: the checkpoint at which it began.
        newest: the newest one then. If that was another, the run is a fork, and has not fallen behind.
        turn: `CheckpointEntry.turn` at that time.
        has_deltas: whether the graph had delta channels then.
    """

    name: str = ""
    first: str | None = None
    newest: str | None = None
    turn: int = 0
    has_deltas: bool = False


class Turn:
    """Whether a worker may go on in a namespace with delta channels.

    Such a namespace has a row with the name of the worker that wrote last. A worker is refused if another one
    has written since it began. Other namespaces have no such row, and no worker is refused there.

    Args:
        namespace: the namespace.
        worker: the worker.
        is_last: whether the row names this one, as far as is known without reading it.
    """

    def __init__(self, namespace: Namespace, worker: Worker, is_last: bool) -> None:
        self._key = namespace.worker_key()
        self._name = worker.name.encode()
        self._worker = worker
        self._revision = None if is_last else worker.turn  # the row's; None: compare its value instead

    def compare(self) -> raftstate.Compare:
        """Return a compare that holds if the row is as expected."""
        last = raftstate.where(self._key)
        return last.value == self._name if self._revision is None else last.mod_revision == self._revision

    def change(self, has_deltas: bool | None = None) -> list[raftstate.Put | raftstate.Delete]:
        """Return the put that names this worker in the row, or its delete if the delta channels are gone.

        `has_deltas`: whether there are some; None: as before.
        """
        has_row = self._revision != 0
        if has_deltas or (has_deltas is None and (has_row or self._worker.has_deltas)):
            return [raftstate.Put(self._key, self._name)]
        return [raftstate.Delete(self._key)] if has_row else []

    def is_overtaken(self, row: Row | None) -> bool:
        """Return whether the row shows that another worker has written. If not, expect it unchanged."""
        self._revision = 0 if row is None else self._worker.turn
        if row is not None and row.value == self._name:
            self._revision = None
        return row is not None and self._revision not in (None, row.mod_revision)
