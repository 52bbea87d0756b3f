"""The function of plain jobs. It runs the program in the job's data by the public API, and notes the effects.

The code stands once, as coroutines. With a plain job none of them ever suspends, so they need no event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import time
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec

import raftstate
from tests.system.effects.model import CLASSES, OK, BrokenError, FlakyError, ServiceError, name_of
from tests.system.effects.notes import Note, read_notes, write_note
from tests.system.effects.programs import Block, Child, Log, Parallel, Part, Receive, Sleep, Step, Try

WORKER_VARIABLE = "EFFECTS_WORKER"
FIRST_JOB = "job"
WAITS = "waits"
"""How a run ends if the worker takes it out of the function, as for a wait."""
DAYS = timedelta(days=3)
RULES: dict[str, Any] = {"retries": 2, "wait": 0.02, "timeout": None, "keep": 86_400, "keep_dead": 86_400}
_ERRORS = Exception, raftstate.JobCancelled


class JobData(msgspec.Struct):
    """`file`: that of the program's notes. `name`: FIRST_JOB, or the name of a `Child`."""

    file: str
    name: str
    body: Block


# msgspec can crash if several threads use a recursive type for the first time at once.
msgspec.json.Decoder(JobData)


def children_queue(queue: str) -> str:
    return queue.removesuffix(" children") + " children"


def plain_function(job: Any) -> None:
    run_plainly(Run(job, msgspec.convert(job.data, JobData), is_async=False))


def run_plainly(run: Run) -> None:
    try:
        run.whole().send(None)
    except StopIteration:
        return
    raise AssertionError("a plain job has awaited something")


async def coroutine_function(job: Any) -> None:
    await Run(job, msgspec.convert(job.data, JobData), is_async=True).whole()


class Run:
    def __init__(self, job: Any, data: JobData, is_async: bool) -> None:
        self._job, self._data, self._is_async = job, data, is_async
        self._file = Path(self._data.file)

    def _note(self, kind: str, name: str, detail: str = "") -> None:
        run = f"{self._data.name}@{self._job.token}"
        write_note(self._file, Note(kind, name, detail, run, os.environ[WORKER_VARIABLE]))

    async def whole(self) -> None:
        self._note("entered", self._data.name)
        try:
            await self._block(self._data.body)
        except BaseException as error:
            is_wait = not isinstance(error, (*_ERRORS, asyncio.CancelledError))
            self._note("left", self._data.name, WAITS if is_wait else name_of(error))
            raise
        self._note("left", self._data.name, OK)

    async def _block(self, block: Block) -> None:
        for part in block:
            if isinstance(part, Try):
                await self._try(part)
            elif isinstance(part, Parallel):
                await self._parallel(part)
            else:
                await self._noted_call(part)

    async def _try(self, part: Try) -> None:
        try:
            await self._block(part.body)
        except CLASSES.get(part.catches, ()) as error:
            self._note("caught", part.name, name_of(error))
            await self._block(part.handler)
        else:
            self._note("passed", part.name)
        finally:
            await self._block(part.final)

    async def _parallel(self, part: Parallel) -> None:
        if part.how == "gather":
            await asyncio.gather(*map(self._block, part.branches))
            return
        try:
            async with asyncio.TaskGroup() as group:
                for branch in part.branches:
                    group.create_task(self._branch_of_group(part, branch))
        except BaseExceptionGroup as errors:
            if errors.split(_ERRORS)[1] is not None:  # a wait
                raise
            raise errors.exceptions[0] from None

    async def _branch_of_group(self, part: Parallel, branch: Block) -> None:
        try:
            await self._block(branch)
        except _ERRORS:
            self._note("aborted", part.name)
            raise

    async def _noted_call(self, part: Part) -> None:
        self._note("called", part.name)
        try:
            result = await self._call(part)
        except _ERRORS as error:
            self._note("refused", part.name, name_of(error))
            raise
        self._note("answered", part.name, str(result))

    async def _call(self, part: Part) -> object:
        job = self._job
        match part:
            case Step():
                function = self._async_step if self._is_async else self._plain_step
                return await awaited(with_options(job, part).step(part.name, function, part))
            case Sleep():
                return await awaited(job.sleep(part.name, part.seconds))
            case Receive():
                return await awaited(job.receive(part.name, timeout=part.timeout_s or DAYS))
            case Log():
                return await awaited(job.log(part.name))
            case Child():
                data = msgspec.to_builtins(JobData(self._data.file, part.name, part.body))
                child = await awaited(job.start(part.name, children_queue(job.queue), data))
                return await awaited(job.join(f"join {part.name}", [child], timeout=DAYS))
        raise AssertionError(part)

    # ---- within a step

    def _plain_step(self, step: Step) -> object:
        self._begin(step)
        time.sleep(step.takes_s)
        return self._end(step)

    async def _async_step(self, step: Step) -> object:
        self._begin(step)
        try:
            if step.takes_s:
                await asyncio.sleep(step.takes_s)
        except asyncio.CancelledError:
            self._note("cut", step.name)
            raise
        return self._end(step)

    def _begin(self, step: Step) -> None:
        self._note("began", step.name, raftstate.idempotency_key() if step.reads_key else "")

    def _end(self, step: Step) -> object:
        self._fail_as_planned(step)
        result = self._result_of(step, str(time.monotonic_ns()))
        self._note("returned", step.name, str(result))
        return result

    def _result_of(self, step: Step, number: str) -> object:
        return {"amount": Decimal(number)} if step.kind == "unstorable" else number

    def _fail_as_planned(self, step: Step) -> None:
        error = {"broken": BrokenError, "fatal": raftstate.NonRetryableError}.get(step.kind)
        if step.kind == "flaky":
            failures = sum((note.kind, note.name) == ("failed", step.name) for note in read_notes(self._file))
            error = FlakyError if failures < step.fails else None
        if error is not None:
            self._note("failed", step.name)
            raise error(step.name)


def with_options(job: Any, step: Step) -> Any:
    options: dict[str, Any] = {}
    if step.retries:
        options |= {"retries": step.retries, "wait": 0.02}
    if step.parks:
        options |= {"wait": _first_wait_is_long, "suspend_after": 1, "retry_on": ServiceError}
    if step.keeps_errors:
        options["keep_errors"] = ServiceError
    return job.with_options(**options) if options else job


def _first_wait_is_long(_: Exception, attempt: int) -> float:
    return 1.2 if attempt == 1 else 0.02


async def awaited(returned: object) -> Any:
    return await returned if inspect.isawaitable(returned) else returned
