"""A storage with records that can't be read."""

from __future__ import annotations

from chaos.sim.world.memory_storage import MemoryStorage
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import Entry


class DamagedStorage(MemoryStorage):
    """A storage whose records with an index in `damaged` can't be read. Of the last one the term is known."""

    def __init__(self) -> None:
        super().__init__()
        self.damaged: set[int] = set()

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        found = super().entries(lo, hi, max_bytes)
        for entry in found:
            if entry.index in self.damaged:
                raise Damaged(f"log entry {entry.index} is damaged")
        return found

    def term(self, index: int) -> int:
        if index in self.damaged and index != self.last_index():
            raise Damaged(f"log entry {index} is damaged")
        return super().term(index)
