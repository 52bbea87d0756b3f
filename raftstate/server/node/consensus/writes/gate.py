"""Decides which writes a leader accepts when disk space is low.

While there is enough space, the gate only counts bytes and parses nothing. When space is low, it looks into
each batch. It refuses the commands that need space, and lets the others through.

`commands.space_needs` knows which commands need space, and `files.disk_space` decides when space is low.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum

from msgspec.structs import replace

from raftstate.protocol.limits import SPACE_FIELD
from raftstate.server.machine.commands.space_needs import split_by_need
from raftstate.server.machine.types import Answer, Batch, BatchResult, ByUser, Code, Fault, Item, plain
from raftstate.server.node.peers.messages import Executed, Outcome, Reply


class Writes(IntEnum):
    """Which writes a leader accepts. A lower number allows more."""

    ALL = 0
    FREEING = 1
    """Only writes that free space or hardly need any: deletions, compactions, and renewing or ending leases
    and sessions. New sessions, too, because clients need one for all of this.
    """
    NONE = 2


UNLIMITED = 1 << 62


@dataclass(frozen=True, slots=True)
class Admitted:
    """The part of an item that may be proposed."""

    item: Item
    commands: int = 0
    """The number of commands left in the item, if some were removed."""
    refused: list[Answer] = field(default_factory=list)
    """The answers to the removed commands."""

    def reply_through(self, reply: Reply) -> Reply:
        """Return a reply function that also answers the removed commands."""

        def reply_with_refused(outcome: Outcome) -> None:
            if isinstance(outcome, Executed) and isinstance(outcome.result, BatchResult):
                result = outcome.result
                answers = [*result.answers, *self.refused]
                outcome = replace(outcome, result=replace(result, answers=answers))
            reply(outcome)

        return reply_with_refused


class Gate:
    """Lets writes through, or refuses them. Belongs to the driver's thread.

    `check`: called when `left_bytes` are used up. It must measure the free space and call `set`.
    """

    def __init__(self, check: Callable[[], None]) -> None:
        self._check_space = check
        self.writes = Writes.ALL
        self.reason = ""
        """Why some writes are refused: a sentence for users that says what still works and what to do."""
        self.left_bytes = UNLIMITED
        """How many bytes of entries may be proposed before the free space must be measured again."""
        self.quota_bytes = 0
        """How much the state may use, for the status; 0: not measured yet."""

    @property
    def is_open(self) -> bool:
        """Whether all writes are let through. This may measure the free space first."""
        if self.left_bytes <= 0:
            self._check_space()
        return self.writes is Writes.ALL

    @property
    def is_short_of_space(self) -> bool:
        """Whether some writes are refused, or would be if this node led."""
        return self.writes is not Writes.ALL

    def set(self, writes: Writes, reason: str, left_bytes: int) -> None:
        """Set which writes are accepted, and for how many bytes of entries this holds."""
        self.writes = writes
        self.reason = reason
        self.left_bytes = left_bytes

    def admit(self, item: Item) -> Admitted | Fault:
        """Return the part of an item that may be proposed, or the reason if there is none."""
        if self.writes is Writes.ALL:
            return Admitted(item)
        fault = Fault(Code.RESOURCE_EXHAUSTED, self.reason, SPACE_FIELD)
        if self.writes is Writes.NONE:
            return fault
        batch = plain(item)
        if not isinstance(batch, Batch):
            return Admitted(item)
        split = split_by_need(batch.raw)
        if not split.taking:
            return Admitted(item)
        if not split.rest_commands:
            return fault
        rest = Batch(split.rest)
        reduced = replace(item, item=rest) if isinstance(item, ByUser) else rest
        return Admitted(reduced, split.rest_commands, [Answer(serial, 0, fault) for serial in split.taking])
