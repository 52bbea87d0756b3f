"""Batches of committed entries, and how the applier groups them into transactions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from raftstate.server.machine.types import BatchResult, EntryResult
from raftstate.server.raft.types import ConfState, Entry


class EntryBatch(msgspec.Struct, frozen=True):
    """The arguments of one call of `environment.Applier.apply`."""

    entries: Sequence[Entry]
    conf_states: Mapping[int, ConfState]
    done: Callable[[list[EntryResult]], None]


class Transaction:
    """Batches of entries that are applied together."""

    def __init__(self, batches: list[EntryBatch]) -> None:
        self.batches = batches
        self.waited_ns = 0
        self.entries: list[Entry] = []
        self.conf_states: dict[int, ConfState] = {}
        for batch in batches:
            self.entries += batch.entries
            self.conf_states.update(batch.conf_states)

    def cut(self, index: int) -> list[EntryBatch]:
        """Remove the entries after `index`, and return them in their batches."""
        kept = []
        rest = []
        for batch in self.batches:
            count = max(0, index + 1 - batch.entries[0].index)
            if count:
                kept.append(replace(batch, entries=batch.entries[:count]))
            if count < len(batch.entries):
                rest.append(replace(batch, entries=batch.entries[count:]))
        self.batches = kept
        self.entries = [entry for entry in self.entries if entry.index <= index]
        return rest


def measure(results: list[EntryResult]) -> tuple[int, int]:
    """Return the number of commands, and the size of their answers."""
    commands = 0
    made_bytes = 0
    for result in results:
        made_bytes += result.made_bytes
        for item in result.items:
            commands += len(item.serials) + len(item.answers) if isinstance(item, BatchResult) else 1
    return commands, made_bytes
