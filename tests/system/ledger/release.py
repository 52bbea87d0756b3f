"""One version of a shape's code, as definitions of jobs. `Calls` applies the edit while the shape runs."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from functools import partial
from types import ModuleType
from typing import Any

import raftstate
from raftstate.models.base.steps import running
from tests.system.ledger.cases import is_payment, verb_of
from tests.system.ledger.shapes import order
from tests.system.ledger.world import FLAKY, IS_EARLIER, SOLD_OUT, World


class BugError(Exception):
    """A mistake in new code. No shape handles it."""


class Release:
    """The code before or after the deploy of a case."""

    def __init__(self, world: World, is_new: bool) -> None:
        case = world.case
        self.world, self.is_new = world, is_new
        self.edit = case.edit if is_new else ""
        if case.edit == "un-nest":
            self.edit = "" if is_new else "nest"
        self._module = ModuleType(world.name)
        error_name = "RefusedError" if self.edit == "rename the error of" else "DeclinedError"
        self.declined = type(error_name, (ConnectionError,), {"__module__": world.name})
        vars(self._module).update({error_name: self.declined, "declined": self.declined})

        async def main(job: raftstate.AsyncJobContext, data: int) -> None:
            with world.running():
                await case.shape.program(Calls(self, job, data))

        def main_on_thread(job: raftstate.JobContext, data: int) -> None:
            _finish(case.shape.program(Calls(self, job, data)))

        async def one_step(job: raftstate.AsyncJobContext, call: str) -> None:
            try:
                await Calls(self, job, is_child=True)(call)
            except self.declined as error:
                raise raftstate.NonRetryableError(str(error)) from None

        async def one_order(job: raftstate.AsyncJobContext, part: str) -> None:
            await order(Calls(self, job, is_child=True), part)

        options: dict[str, Any] = {"wait": 0, **({"cancel_scope": "job"} if IS_EARLIER else {})}
        self.main = raftstate.job(name=world.name, **options)(
            main_on_thread if case.shape.on_threads else main
        )
        self.step_job = raftstate.job(name=f"{world.name}step", **options)(one_step)
        self.order_job = raftstate.job(name=f"{world.name}order", **options)(one_order)

    def load(self) -> list[raftstate.Definition]:
        """Make this the code of the process, and return the definitions for a worker."""
        if (loaded := sys.modules.get(self.world.name)) is not None:
            loaded.declined.__module__ = "an ended process"  # or a replay would still find the old class
        sys.modules[self.world.name], self.declined.__module__ = self._module, self.world.name
        case = self.world.case
        if case.shape.has_children:
            return [self.main, self.step_job, self.order_job]
        return [self.main, self.step_job] if "child" in case.edit else [self.main]


class Calls:
    """What a shape gets in one run. On a thread, its coroutines never suspend."""

    def __init__(self, release: Release, job: Any, data: int = 0, is_child: bool = False) -> None:
        self.job, self.data = job, data
        self.declined, self.step_job, self.order_job = release.declined, release.step_job, release.order_job
        self.child_errors = (raftstate.NonRetryableError, raftstate.JobFailedError)
        self._release, self._world, self._is_child = release, release.world, is_child
        self._life = release.world.life
        self._on_thread = isinstance(job, raftstate.JobContext)

    @property
    def deadline(self) -> datetime:
        return self._world.deadline()

    async def __call__(
        self, call: str, name: str = "", after: str = "", until: datetime | None = None
    ) -> Any:
        """Make a call as this release has it. Return the message of a wait.

        Args:
            call: see `shapes`.
            name: the name under which the job stores it, if that differs.
            after: a step that must have begun before this one ends.
            until: the timeout of a wait.
        """
        name, edit = name or call, self._edit_at(call)
        if after:
            self._world.ends_after[call] = after
        match edit:
            case "add a step before":
                await self._step("look new", "look new")
            case "add a flaky step before":
                await self._step(FLAKY, FLAKY)
            case "add a failing step before":
                await self._step(SOLD_OUT, SOLD_OUT)
            case "add a wait before":
                await self._receive("wait new", "wait new")
            case "add a child before":
                await self.child("look new")
            case "remove":
                return None
            case "rename":
                name += " renamed"
            case "nest":
                return await self._nest(f"around {name}", lambda: self._step(call, name))
            case "make a child of":
                return await self.child(call, name)
        if verb_of(call) in ("wait", "listen"):
            return await self._receive(call, name, until)
        return await self._step(call, name)

    async def in_any_order(self, first: str, second: str) -> None:
        """Make two independent calls."""
        for each in (second, first) if self._release.edit == "swap" else (first, second):
            await self(each)

    async def block(self, name: str, body: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run some steps, which an edit may nest in a step."""
        await (self._nest(name, body) if self._edit_at(name) == "nest" else body())

    async def outer(self, name: str, *calls: str, body: Callable[[], Awaitable[Any]] | None = None) -> None:
        """Run a step with inner steps. `body`: makes these calls, if they don't just follow each other."""

        async def inside() -> None:
            self._world.note_outer_step(calls)
            for each in [body] if body else [partial(self, call) for call in calls]:
                await each()

        await self._nest(name, inside)

    async def child(self, call: str, name: str = "") -> None:
        """Let a child run a step."""
        await self._outcome(self.job.call, name or call, self.step_job, call)

    def _edit_at(self, call: str) -> str:
        """Return the edit of a call, or raise the bug that stands before it."""
        world, case = self._world, self._world.case
        if self._is_child:
            return ""
        if self._release.is_new and world.has_bug_at(call):
            raise BugError(call)
        return self._release.edit if call == case.edited else ""

    async def _outcome(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        try:
            result = method(*args, **options)
            return result if self._on_thread else await result
        except raftstate.JobCancelled:
            self._world.note_cancel_raised(self._life, args[0])
            raise

    async def _receive(self, call: str, name: str, until: datetime | None = None) -> int | None:
        options = {} if until is None else {"timeout": until, "default": None}
        message = await self._outcome(self.job.receive, raftstate.Topic(call, int), name=name, **options)
        if message is not None and not self._life.is_dead:
            self._world.books.read.add(message)
        return message

    async def _step(self, call: str, name: str) -> None:
        self._world.books.step_names.setdefault(call, name)
        # The arguments are only the effect, as in a real program: a hold compares them.
        await self._outcome(self.job.step, name, self._act_on_thread if self._on_thread else self._act, call)

    async def _act(self, call: str) -> None:
        await self._world.act(self._life, call, _key_of(call), self.declined)

    def _act_on_thread(self, call: str) -> None:
        acting = self._world.act(self._life, call, _key_of(call), self.declined)
        asyncio.run_coroutine_threadsafe(acting, self._world.loop).result()

    async def _nest(self, name: str, body: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def outer(_name: str) -> None:
            await body()

        def outer_on_thread(_name: str) -> None:
            _finish(body())

        await self._outcome(self.job.step, name, outer_on_thread if self._on_thread else outer, name)


def _key_of(call: str) -> str:
    """Return the key under which the bank files a step. Only a payment asks the job for it."""
    if is_payment(call) or not hasattr(running, "step_key"):
        return raftstate.idempotency_key()
    return running.step_key()


def _finish(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration:
        return
    raise AssertionError("a shape on a thread has awaited something other than its calls")
