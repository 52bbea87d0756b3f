"""Memory for programs without an event loop. `embed` and `model` run on the calling thread."""

from __future__ import annotations

from raftstate._util.sync_wrapper import Run, SyncWrapper, blocking, converting
from raftstate.models.memory.calls import Blocking, finish
from raftstate.models.memory.item import AsyncRemembered, MemoryFields
from raftstate.models.memory.memory import AsyncMemory
from raftstate.models.memory.rows import MemoryRecord


class Remembered(SyncWrapper[AsyncRemembered], MemoryFields):
    """One memory, for threads; see `AsyncRemembered`."""

    def __init__(self, inner: AsyncRemembered) -> None:
        super().__init__(inner, finish)
        self.new = inner.new
        self.relevance = inner.relevance

    @property
    def _record(self) -> MemoryRecord:  # type: ignore[override]  # only the async object writes it
        return self._async._record

    update = blocking(AsyncRemembered.update)
    outcome = blocking(AsyncRemembered.outcome)
    history = blocking(AsyncRemembered.history)
    forget = blocking(AsyncRemembered.forget)
    delete = blocking(AsyncRemembered.delete)


def _one_or_none(inner: AsyncRemembered | None) -> Remembered | None:
    return None if inner is None else Remembered(inner)


def _all(inner: list[AsyncRemembered]) -> list[Remembered]:
    return [Remembered(each) for each in inner]


class Memory(SyncWrapper[AsyncMemory]):
    """An owner's memories, for threads; see `AsyncMemory`. `Client.memory` makes it. Threads may share it."""

    def __init__(self, inner: AsyncMemory, run: Run) -> None:
        inner._opened = inner._opened._replace(caller=Blocking(run))
        super().__init__(inner, finish)
        self.owner = inner.owner

    add = converting(AsyncMemory.add, Remembered)
    add_many = converting(AsyncMemory.add_many, _all)
    get = converting(AsyncMemory.get, _one_or_none)
    recent = converting(AsyncMemory.recent, _all)
    count = blocking(AsyncMemory.count)
    search = converting(AsyncMemory.search, _all)
    text = blocking(AsyncMemory.text)
    learn_from = converting(AsyncMemory.learn_from, _all)
    reembed = blocking(AsyncMemory.reembed)
    forget = blocking(AsyncMemory.forget)
    delete = blocking(AsyncMemory.delete)
    erase = blocking(AsyncMemory.erase)
