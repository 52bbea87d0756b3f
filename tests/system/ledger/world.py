"""Everything outside the store in one case: the bank, the story, and the faults that strike within a step."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from raftstate.errors import ClosedError
from tests.system.ledger.cases import KILL_AS_CANCEL_LANDS, LATE_KILLS, Case, verb_of
from tests.system.ledger.judge import Books

EARLIER_VARIABLE = "LEDGER_RUNS_EARLIER_CODE"
IS_EARLIER = EARLIER_VARIABLE in os.environ
"""Whether `raftstate` is that of an earlier commit. Only that gets options: those that make it safe."""
FLAKY = "look flaky"
"""A step that fails once, with an error that no shape handles."""
SOLD_OUT = "look sold out"
"""A step that always fails, with the error that the shapes handle."""
_BUGGY_TRIES = 2
_POLL_S = 0.3
_LINGER_S = 0.2
"""How long a step stays beside a cancel that may be raised only after that step's end."""


class BusyError(Exception):
    """The error of the flaky step."""


@dataclass
class Life:
    """One worker. From its kill on, nothing that its tasks do counts."""

    stop: Callable[[], None] = lambda: None
    is_dead: bool = False
    runs: int = 0
    """How often the job's function has begun."""
    has_failed: bool = False
    """Whether the function has ended while steps may still run. They then wait for no other step."""


class World:
    """`name`: that of the job and its queue. `cancel` and `send` act on the job, and `running` reads it."""

    def __init__(
        self,
        case: Case,
        name: str,
        cancel: Callable[[], Awaitable[None]],
        send: Callable[[], Awaitable[None]],
        running: Callable[[], Awaitable[list[str]]],
    ) -> None:
        self.case, self.name = case, name
        self._cancel, self._send, self._running = cancel, send, running
        self.loop = asyncio.get_running_loop()
        self.books = Books()
        self.story: list[str] = []
        self.life = Life()
        self.attempts: Counter[str] = Counter()
        """How often each step has begun."""
        self.ends_after: dict[str, str] = {}
        """Steps that end only once another step has begun."""
        self.has_struck = False
        self.due: datetime | None = None
        self._bugs_left = _BUGGY_TRIES
        self._in_begun_steps: set[str] = set()
        self._is_cancel_raised = False
        self._changed = asyncio.Event()

    def tell(self, line: str) -> None:
        self.story.append(line)

    def deadline(self) -> datetime:
        """Return the time until which a message is in time. Only a late worker lets it pass."""
        if self.due is None:  # a wait of under a second would keep its worker
            self.due = datetime.now(UTC) + timedelta(
                seconds=2 if self.case.fault == "late worker at" else 3600
            )
        return self.due

    # ---- for the job's function

    @contextmanager
    def running(self) -> Generator[None]:
        """Return the block around one run of the function."""
        life = self.life
        life.runs += 1
        life.has_failed = False
        try:
            yield
        finally:
            life.has_failed = True
            self._changed.set()

    def has_bug_at(self, call: str) -> bool:
        """Return whether the new code raises before this call. After some tries, it is rolled back."""
        if (self.case.fault, self.case.place) != ("bug at", call) or not self._bugs_left:
            return False
        self._bugs_left -= 1
        self.has_struck = True
        self.tell(f"BUG before {call}")
        return True

    def note_outer_step(self, calls: tuple[str, ...]) -> None:
        """Take note of a step's inner steps. They may go on after a cancel that comes during that step."""
        if not self.books.is_cancelled:
            self._in_begun_steps.update(calls)

    def note_cancel_raised(self, life: Life, call: object) -> None:
        self.tell(f"  JobCancelled in {call}")
        is_first, self._is_cancel_raised = not self._is_cancel_raised, True
        self.loop.call_soon_threadsafe(self._changed.set)
        if is_first and self.case.fault == KILL_AS_CANCEL_LANDS:
            self._kill(life)

    # ---- steps

    async def act(self, life: Life, call: str, key: str, declined: type[Exception]) -> None:
        """Be the function of a step."""
        _require_alive(life)
        case, books = self.case, self.books
        is_new = not self.attempts[call] and call not in self._in_begun_steps
        if books.is_cancelled and is_new and verb_of(call) in ("charge", "ship"):
            books.after_cancel.append(call)
        books.is_cancel_handled |= self._is_cancel_raised
        self.attempts[call] += 1
        self._changed.set()
        if call in self.ends_after:
            await self._until(life, lambda: life.has_failed or self.attempts[self.ends_after[call]] > 0)
        fault = case.fault if call == case.place and case.fault != "bug at" and not self.has_struck else ""
        if fault:
            await self._strike_before(life, fault)
        elif call in case.shape.together and case.place in case.shape.together and not self.has_struck:
            await self._outlast_fault(life)

        fails = call == SOLD_OUT or (self.attempts[call] == 1 and call in (FLAKY, *case.shape.fails))
        books.is_sold_out |= call in (SOLD_OUT, FLAKY) and case.adds_failure
        self.tell(f"  {call}{' fails' * fails}, key {key[:8]}")
        if not fails and verb_of(call) != "look":
            books.effects.setdefault(key, call)
        while fault in LATE_KILLS and books.step_names[call] not in await self._running():  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        if fault.endswith("after"):
            self._kill(life)
        if fails:
            raise BusyError(call) if call == FLAKY else declined(call)

    async def _strike_before(self, life: Life, fault: str) -> None:
        # Otherwise a sibling could pass its check before the cancel, and reach the bank after it.
        if self.case.place in self.case.shape.together:
            await self._until(life, lambda: all(self.attempts[each] for each in self.case.shape.together))
        if fault.endswith("before"):
            self._kill(life)
        elif not fault.endswith("after"):
            await (self._cancel() if self.case.has_cancel else self._send())
            self.has_struck = True
            self._changed.set()

    async def _outlast_fault(self, life: Life) -> None:
        """Keep a sibling's step running until the fault has struck, and a cancel has been raised."""
        if self.case.fault == "bug at":
            return
        await self._until(life, lambda: self.has_struck)
        with suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_S):
                await self._until(life, lambda: self._is_cancel_raised)

    def _kill(self, life: Life) -> None:
        self.tell(f"KILL in {self.case.place}")
        self.has_struck = life.is_dead = True
        self._changed.set()
        life.stop()
        _require_alive(life)

    async def _until(self, life: Life, holds: Callable[[], bool]) -> None:
        while not (holds() or life.is_dead):
            self._changed.clear()
            await self._changed.wait()
        _require_alive(life)


def _require_alive(life: Life) -> None:
    if life.is_dead:
        raise ClosedError("the worker was killed")
