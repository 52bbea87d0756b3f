"""Lets a replay repeat the model's load of a capability, but not the operations of that load.

The first load runs within its step, and its operations are inner steps. A replay skips that step, and then
loads again to activate the capability. The job expects no steps there, so the outcome of the load has a copy
of what each operation has returned or raised.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

import msgspec

from raftstate.errors import FailedPreconditionError
from raftstate.integrations._shared.agents.run import AgentRun
from raftstate.models.base.steps.caught import Caught
from raftstate.models.queue.timeline.dialogue import ToolResult


@dataclass
class LoadRecord:
    """How the operations of a load have ended, by their names. An error is an encoded `Caught`."""

    results: dict[str, str] = field(default_factory=dict)
    errors: dict[str, bytes] = field(default_factory=dict)


class Load:
    """One pass through a load. `stored`: the record of the first pass; None: this is the first."""

    def __init__(self, run: AgentRun, stored: LoadRecord | None) -> None:
        self.run = run
        self.outer_step = run.running.current_step
        self._is_replay = stored is not None
        self._uses: Counter[str] = Counter()
        self.record = stored or LoadRecord()

    @contextmanager
    def taking_operations(self) -> Iterator[None]:
        """Be the result of `load_around` within the block."""
        token = _load.set(self)
        try:
            yield
        finally:
            _load.reset(token)

    async def step(
        self, operation: str, place: str, function: Callable[[], Awaitable[ToolResult]]
    ) -> ToolResult:
        """Run an operation as a step, or replay it from the record. `place`: the end of the step's name."""
        self._uses[operation] += 1
        name = operation if self._uses[operation] == 1 else f"{operation} #{self._uses[operation]}"
        if name in self.record.results:
            return ToolResult(text="", native=self.record.results[name])
        if name in self.record.errors:
            raise msgspec.msgpack.decode(self.record.errors[name], type=Caught).exception()
        if self._is_replay and sys.exception() is not None:
            # The framework is undoing a failed replay, but the next try needs what the first load has set up.
            raise FailedPreconditionError(f"{operation} does not run, because the stored load has succeeded")
        try:
            step = self.run.name_of(name, place if self._is_replay else self.outer_step or "")
            result = await self.run.job.step(step, function)
        except Exception as error:
            self.record.errors[name] = msgspec.msgpack.encode(Caught.of(error))
            raise
        self.record.results[name] = result.native
        return result


_load: ContextVar[Load | None] = ContextVar("raftstate_load", default=None)


def load_around(run: AgentRun) -> Load | None:
    """Return the load of this run that the current code is part of, unless a step lies between them."""
    load = _load.get()
    is_around = load is not None and load.run is run and load.outer_step == run.running.current_step
    return load if is_around else None
