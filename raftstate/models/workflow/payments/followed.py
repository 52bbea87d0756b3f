"""Keeps a step's error once a payment has followed it, because that payment may be a refund.

    ("workflow", name, "step a followed error", step)    the error; it is deleted with the steps

Only a step's function tells whether it is a payment, and then it is too late to write. So the error is stored
before the next step begins, and is deleted at the end of the run unless a payment has come. After a crash,
nobody knows, and it stays.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Hashable
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from raftstate._util.loop_lock import LoopLock
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change, commit_all
from raftstate.models.base.failures import add_note
from raftstate.models.base.scan import scan
from raftstate.models.base.steps.caught import Caught
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import pack, prefix_range
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import NAME_BYTES_MAX
from raftstate.protocol.operations import Delete, Put

_KIND = "step a followed error"
"""This sorts between the steps and their attempts, so that one range has all three."""


class FollowedError(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a row. `calls`: how many calls of the step get the error; a later one runs."""

    workflow: str
    step: str
    calls: int
    error: Caught


class Call(NamedTuple):
    """Where a step was called.

    Attributes:
        flow: its task or thread.
        is_main: that is the one of the claim's block.
        is_in_handler: it was called while an exception was handled.
    """

    flow: object
    is_main: bool
    is_in_handler: bool


@dataclass
class _Failed:
    call: Call
    record: FollowedError
    is_cut: bool
    functions: int
    """How many different functions the run's steps have had until then."""

    def is_followed_by(self, call: Call) -> bool:
        """Return whether a call may answer this error. A sibling task knows nothing of it."""
        is_related = (call.is_main or self.call.is_main) and (call.is_in_handler or not self.is_cut)
        return is_related or call.flow == self.call.flow


class FollowedErrors:
    """The errors of one run's steps, and those that earlier runs have kept."""

    def __init__(self, rows: CheckpointRows) -> None:
        self._rows = rows
        self._lock = LoopLock()
        self._kept: dict[str, FollowedError] = {}
        self._unfollowed: dict[str, _Failed] = {}
        self._undecided: dict[str, FollowedError] = {}
        """The errors that are stored, though no payment has followed yet."""
        self._functions: dict[Hashable, int] = {}
        """The functions of the run's steps, numbered in the order of their first use."""
        self._function_of: dict[str, Hashable] = {}
        self._in_loops: list[str] = []
        """The stored errors after which a function was used once more, as by a loop or by a refund."""
        self.calls: Counter[str] = Counter()
        """How often each step was called, in the present attempt of the steps around it."""

    async def load(self) -> None:
        """Read the errors of earlier runs."""
        self._kept = {each.step: each async for _, each in followed_errors(self._rows)}

    def raise_kept(self, name: str, function: Hashable) -> None:
        """Count a call of a step, and raise its error if that stays."""
        self._functions.setdefault(function, len(self._functions))
        self._function_of[name] = function
        self.calls[name] += 1
        kept = self._kept.get(name)
        if kept is not None and self.calls[name] <= kept.calls:
            error = kept.error.exception()
            add_note(
                error,
                f"Step {name!r} does not run again, because a payment may have followed this error. To repeat"
                f" it, give it another name. It has failed with:\n{kept.error.failure.traceback.rstrip()}",
            )
            raise error

    def note(self, name: str, call: Call, error: BaseException) -> None:
        """Take note that a step has failed, or was cut off, as by `asyncio.timeout`."""
        caught = Caught.of(error if isinstance(error, Exception) else TimeoutError("it was interrupted"))
        record = FollowedError(self._rows.workflow, name, self.calls[name], caught)
        self._unfollowed[name] = _Failed(call, record, not isinstance(error, Exception), len(self._functions))

    async def before_attempt(self, name: str, call: Call, function: Hashable) -> None:
        """Store the errors that this step follows, and drop its own."""
        async with self._lock.here():  # a sibling must wait for them, too
            self._unfollowed.pop(name, None)
            if name in self._undecided:
                await self._withdraw([name])
            for step, failed in [*self._unfollowed.items()]:
                if not failed.is_followed_by(call):
                    continue
                is_reused = not call.is_in_handler and self._functions[function] < failed.functions
                if not (is_reused and self._function_of[step] == function):
                    put = put_error(self._rows, failed.record)
                    await self._rows.store.put(put.key, put.value)
                    self._undecided[step] = failed.record
                    self._in_loops += [step] * is_reused
                del self._unfollowed[step]
            # A loop that has come to the same step of its next item without a payment has undone nothing.
            for step in [it for it in self._in_loops if self._function_of[it] == function and it != name]:
                self._in_loops.remove(step)
                if step in self._undecided:
                    await self._withdraw([step])

    def note_payment(self) -> None:
        """Keep the errors that are stored. This runs on the step's thread."""
        for name, record in [*self._undecided.items()]:
            self._kept[name] = record
            self._undecided.pop(name, None)

    def clear(self) -> None:
        """Forget all errors, because the workflow was deleted."""
        self._kept.clear()
        self._unfollowed.clear()
        self._in_loops.clear()
        self._undecided.clear()

    async def end(self) -> None:
        """Delete the errors that no payment has followed, so that their steps run again."""
        await self._withdraw([*self._undecided])

    async def _withdraw(self, names: list[str]) -> None:
        writes = [
            put_error(self._rows, self._kept[name]) if name in self._kept else Delete(_key(self._rows, name))
            for name in names
        ]
        await commit_all(self._rows.store, [Change((), (each,)) for each in writes])
        for name in names:
            self._undecided.pop(name, None)


def _key(rows: CheckpointRows, step: str) -> bytes:
    return pack((*rows.prefix, _KIND, name_component(step, "step", NAME_BYTES_MAX)))


def put_error(rows: CheckpointRows, record: FollowedError) -> Put:
    """Return the put that stores an error in a workflow."""
    return Put(_key(rows, record.step), encode_row(msgspec.structs.replace(record, workflow=rows.workflow)))


async def followed_errors(
    rows: CheckpointRows, timeout: Timeout = None
) -> AsyncIterator[tuple[int, FollowedError]]:
    """Yield the errors that stay, each with its revision. Raises DataLossError."""
    async for row in scan(rows.store, *prefix_range((*rows.prefix, _KIND)), timeout=timeout):
        yield row.mod_revision, decode_row(row.value, FollowedError, "the error of a step")
