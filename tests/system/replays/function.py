"""The job's function, which runs a program and tells the history what it sees.

All tasks of a scope share a number, its *state*, and each result changes it. A branch takes the name and the
argument of its next call from the state as it last read it. So results in another order lead to other calls.

No replay can know the order of code that follows an await other than a call. So such an await stands only
just before a call, whose name and argument are fixed by then.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import raftstate
from raftstate import AsyncJobContext, JobCancelled
from raftstate.errors import ConflictError, JobFailedError
from tests.system.replays.history import FUNCTION, Event
from tests.system.replays.programs import CHILDREN, STEPS, Block, Statement

if TYPE_CHECKING:
    from tests.system.replays.workers import Life

TOPICS = {name: raftstate.Topic(name, int) for name in ("left", "right")}

_DAY_S = 86_400
_PAUSES_S = None, None, None, 0, 0.001, 0.003, 0.008
_handled: ContextVar[tuple[str, ...]] = ContextVar("handled", default=())
"""The calls in whose errors' handlers the current code runs."""

Branch = Callable[[], Coroutine[Any, Any, int]]


class PlannedError(Exception):
    """A step fails, as its program says."""


ERRORS = PlannedError, JobFailedError  # a child also dies if its worker is killed


@dataclass
class Order:
    """The data of a child."""

    kind: str
    name: str
    handled: list[str]


class Code:
    """The definitions of one worker. Each worker gets new ones, as after a deploy."""

    def __init__(self, life: Life, is_strict: bool) -> None:
        self.life = life
        self.trial = life.trial
        self.history = life.trial.history
        name = self.trial.name
        self.parent = raftstate.job(name=name, retries=1, wait=0, strict=is_strict)(self._run_parent)
        self.child = raftstate.job(name=f"{name} child", retries=0, strict=is_strict)(self._run_child)

    async def _run_parent(self, job: AsyncJobContext) -> int:
        self.history.figures["runs"] += 1
        self.history.note(f"run {self.history.figures['runs']} begins, as try {job.tries}")
        return await _Scope(_Run(self, job), FUNCTION).run(self.trial.program)

    async def _run_child(self, job: AsyncJobContext, order: Order) -> int:
        _handled.set(tuple(order.handled))
        return await job.step(order.name, self.effect, order.kind, order.name, 0)

    async def effect(self, kind: str, name: str, argument: int) -> int:
        """The function of a step. Each attempt has another result."""
        raftstate.idempotency_key()
        attempt = self.begin_step(name)
        await self.pause()
        self.life.tick()
        if kind.startswith("broken") or (kind.startswith("flaky") and attempt == 1):
            raise PlannedError(name)
        return self.trial.rng.randrange(1_000)

    def begin_step(self, name: str) -> int:
        return 0 if self.life.is_dead else self.history.begin_step(name, _handled.get())

    async def pause(self) -> None:
        seconds = self.trial.rng.choice(_PAUSES_S)
        if seconds is not None:
            await asyncio.sleep(seconds * self.trial.rng.random())


@dataclass
class _Run:
    """`is_left`: a call has raised `Suspended`. Other tasks may still get outcomes, in no order."""

    code: Code
    job: AsyncJobContext
    is_left: bool = False


class _Scope:
    """One run of the job's function, or one attempt of a step with inner steps."""

    def __init__(self, run: _Run, name: str) -> None:
        self._run = run
        self._name = name
        self._job, self._code = run.job, run.code
        self._life, self._trial, self._history = run.code.life, run.code.trial, run.code.history
        self._state = 0
        self._position = 0
        self._is_closed = False

    @property
    def _counts(self) -> bool:
        return not (self._is_closed or self._run.is_left or self._life.is_dead)

    async def run(self, block: Block) -> int:
        title = f"  {self._name}" if self._name else "the run"
        try:
            if self._history.scopes[self._name].errors:
                stored = await self._trial.stored_errors()
                if self._counts:
                    self._history.compare_errors(self._name, stored)
            await self._block(block, 0)
        except BaseException as error:
            self._history.note(f"{title} ends with {error!r:.200}")
            if not self._life.is_dead and any(isinstance(each, Exception) for each in _leaves(error)):
                self._history.failures += 1
            raise
        finally:
            self._is_closed = True
        self._history.note(f"{title} returns {self._state}")
        return self._state

    def _see(self, name: str, outcome: int | str, argument: int) -> None:
        if self._counts:
            self._history.see(self._name, self._position, Event(name, outcome, argument))
            self._position += 1
            self._life.tick()

    async def _block(self, block: Block, known: int) -> int:
        """Run a block. `known`: the state as this branch has last read it. Return that at the end."""
        for statement in block:
            if statement.kind == "outer" or not statement.parts:
                await self._call(statement, known)
            else:
                branches = [partial(self._block, part, known) for part in statement.parts]
                construct = getattr(self, f"_{statement.kind}")
                await construct(statement, known, *branches)
                self._see(statement.name, "ends", self._state)
            known = self._state
        return known

    # ---- calls

    async def _call(self, statement: Statement, known: int, *children: Any) -> Any:
        """Make a call, and add its result to the state."""
        name = f"{self._name}{' > ' if self._name else ''}{statement.name}/{known % 3}"
        if self._trial.is_over:
            raise asyncio.CancelledError
        if self._is_closed and self._name != FUNCTION:
            self._history.left_behind.add(name)
        try:
            await self._code.pause()
            if statement.before == "log":
                await self._job.log(name)
            elif statement.before == "emit":
                await self._job.emit("reached", name)
            if self._counts:
                self._history.note(f"    calls {name}")
            result = await self._ask(statement, name, known, *children)
        except BaseException as error:
            self._see_error(name, error, known)
            raise
        value = result if isinstance(result, int) else 0
        self._see(name, value, known)
        self._state = (self._state * 31 + value + 1) % 1_000_003
        return result

    async def _ask(self, statement: Statement, name: str, argument: int, *children: Any) -> Any:
        job, code, kind = self._job, self._code, statement.kind
        if kind in STEPS:
            return await job.step(name, code.effect, kind, name, argument)
        if kind == "outer":
            return await job.step(name, self._outer, name, statement.parts[0])
        if kind in CHILDREN:
            return await job.call(name, code.child, Order(kind, name, list(_handled.get())))
        if kind == "start":
            child_kind = ("child", *CHILDREN)[argument % 4]
            return await job.start(name, code.child, Order(child_kind, name, list(_handled.get())))
        if kind == "join":
            return sum(await job.join(name, children))
        if kind == "receive":
            topic = list(TOPICS)[argument % 2]
            self._trial.may_send(topic)
            message = await job.receive(TOPICS[topic], name=name)
            if not self._life.is_dead:
                self._history.read(name, message)
            return message
        return await job.sleep(name, _DAY_S if kind == "sleep" else 0.005)

    async def _outer(self, name: str, block: Block) -> int:
        raftstate.idempotency_key()
        if name in self._history.stored and not self._life.is_dead:
            self._history.fail("repeat", f"{name} runs again, though its result is stored")
        try:
            return await _Scope(self._run, name).run(block)
        except ExceptionGroup as group:  # a stored group keeps only two levels
            raise PlannedError(name) from group

    def _see_error(self, name: str, error: BaseException, argument: int) -> None:
        leaves = _leaves(error)
        if not self._counts:
            return
        if any(type(each).__name__ == "Suspended" for each in leaves):
            self._history.note(f"    {name} leaves the run")
            self._run.is_left = True
        elif isinstance(error, asyncio.CancelledError):
            self._history.note(f"    {name} is cancelled by asyncio")
        elif any(isinstance(each, JobCancelled) for each in leaves):
            self._history.figures["cancels seen"] += 1
            self._see(name, "JobCancelled", argument)
        elif isinstance(error, ERRORS):
            error.call = name
            self._see(name, "error", argument)
        elif isinstance(error, ConflictError) and self._history.is_cancelled and not self._history.attempts:
            self._history.note(f"    {name} comes after a cancel has ended the job, which had made no call")
        else:
            self._history.fail("unexpected error", f"{name} has raised {error!r}")

    async def _start(self, statement: Statement, known: int, between: Branch) -> None:
        child = await self._call(statement, known)
        known = await between()
        await self._call(Statement("join", f"join of {statement.name}"), known, child)

    # ---- handlers

    async def _handle(self, handler: Branch) -> None:
        calls = [each.call for each in _leaves(sys.exception()) if hasattr(each, "call")]
        token = _handled.set((*_handled.get(), *calls))
        try:
            await handler()
        finally:
            _handled.reset(token)

    async def _try(self, _: Statement, __: int, body: Branch, handler: Branch) -> None:
        try:
            await body()
        except* ERRORS:
            await self._handle(handler)

    async def _undo(self, _: Statement, __: int, body: Branch, handler: Branch) -> None:
        try:
            await body()
        except* (*ERRORS, JobCancelled):
            await self._handle(handler)
            raise

    async def _finally(self, _: Statement, __: int, body: Branch, handler: Branch) -> None:
        try:
            await body()
        finally:
            await self._handle(handler)

    # ---- tasks

    def _tasks(self, *branches: Branch) -> list[asyncio.Task[int]]:
        return [self._trial.keep(asyncio.create_task(branch())) for branch in branches]

    async def _gather(self, _: Statement, __: int, *branches: Branch) -> None:
        await asyncio.gather(*self._tasks(*branches))

    async def _collect(self, _: Statement, __: int, *branches: Branch) -> None:
        for result in await asyncio.gather(*self._tasks(*branches), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    async def _limited(self, _: Statement, __: int, *branches: Branch) -> None:
        async def limited(branch: Branch) -> int:
            async with semaphore:
                return await branch()

        semaphore = asyncio.Semaphore(len(branches) - 1)
        await asyncio.gather(*self._tasks(*(partial(limited, branch) for branch in branches)))

    async def _group(self, _: Statement, __: int, *branches: Callable[[], Awaitable[Any]]) -> None:
        async with asyncio.TaskGroup() as group:
            for branch in branches:
                self._trial.keep(group.create_task(branch()))

    async def _race(self, _: Statement, __: int, *branches: Branch) -> None:
        tasks = self._tasks(*branches)
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        next(task for task in tasks if task in done).result()

    async def _completed(self, statement: Statement, _: int, *branches: Branch) -> None:
        for number, first in enumerate(asyncio.as_completed(self._tasks(*branches))):
            await self._call(Statement("step", f"{statement.name}.{number}"), await first)

    async def _pipe(self, statement: Statement, known: int, *branches: Branch) -> None:
        async def produce(branch: Branch) -> None:
            queue.put_nowait(await branch())

        async def consume() -> None:
            for number in range(len(branches)):
                await self._call(Statement("step", f"{statement.name}.{number}"), await queue.get())

        queue: asyncio.Queue[int] = asyncio.Queue()
        await self._group(statement, known, consume, *(partial(produce, branch) for branch in branches))

    async def _background(self, _: Statement, __: int, behind: Branch, in_front: Branch) -> None:
        [task] = self._tasks(behind)
        await in_front()
        await task


def _leaves(error: BaseException | None) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _leaves(each)]
    return [] if error is None else [error]
