"""`StepRunner` for jobs: it stores the steps in the job's rows, under the job's claim.

A *pause* is the backoff between two attempts of a step. One of at least `suspend_after` is stored as a wait,
which frees the worker. `run` defines the other terms, such as call, replay and cut.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Generator
from typing import Any

import msgspec

from raftstate.errors import FailedPreconditionError
from raftstate.models.base.failures import Failure
from raftstate.models.base.records import id_component, now_ms
from raftstate.models.base.steps.blocks import block
from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.steps.runner import Arguments, StepRunner
from raftstate.models.codec import codec
from raftstate.models.queue.run.arguments import describe_arguments
from raftstate.models.queue.run.state import JobRun
from raftstate.models.queue.run.strict import StrictOrder
from raftstate.models.queue.run.waits import POLL_S, poll_sleep, wait
from raftstate.models.queue.stored.record import Rules
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_keys import check_name
from raftstate.models.queue.stored.wait_record import StepPause, WaitRecord
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.operations import Put

_MANY_STEPS = 10_000
_PAUSE_S_MAX = 100 * 365 * 86_400


class JobSteps(StepRunner):
    """The named calls of one run of a job. Steps, waits and children share one namespace."""

    _TO_REPEAT = "retry() the job"

    def __init__(self, run: JobRun, rules: Rules) -> None:
        super().__init__(run.what, run.calls.steps)
        self.run = run
        self.rules = rules
        self.task = run.task
        self._arguments: dict[str, Arguments] = {}
        """The arguments of the running steps, if failed attempts are to show them."""
        self._strict = StrictOrder(run) if rules.is_strict else None

    async def check_order(self, name: str) -> None:
        """Call this before a new step or child begins; see `StrictOrder`."""
        if self._strict is not None and not self._running.is_in_step():
            await self._strict.check(name)

    def _check_name(self, name: str) -> None:
        id_component(name, "step", "name")

    def _require_claim(self) -> None:
        self.run.require_claim()

    @block
    def _calling(self, name: str) -> Generator[None]:
        with self.run.calling():
            self._note_work()
            if self._strict is not None and self.task is None and threading.get_ident() != self.run.thread:
                self._strict.of_threads.add(name)
            yield

    def _note_work(self) -> None:
        self.run.calls.errors.note_work(self.run.calls.tasks.others)

    def _use_name(self, name: str) -> None:
        super()._use_name(name)
        self.run.calls.order.begin(name, self._running.innermost())
        if len(self._begun) == _MANY_STEPS:
            message = "%s has %s steps, and replays them after each wait; loop with job.again()"
            log.warning(message, self._what, f"{_MANY_STEPS:,}")

    @block
    def named_call(self, name: str, what: str) -> Generator[None]:
        """Wrap a wait or a `start`. If the call fails, its name can be used again."""
        with self.run.calling():
            check_name(name, what)
            if what == "child":
                self._note_work()
            else:
                self.refuse_wait_in_step(name)
            self._use_name(name)
            try:
                yield
            except BaseException as error:
                self.forget_step(name)
                if what != "child" and isinstance(error, Exception):
                    self.run.calls.order.end_wait(name)
                raise
            if what != "child":
                self.run.calls.order.end_wait(name)

    def refuse_wait_in_step(self, name: str) -> None:
        """Raise FailedPreconditionError if the current code runs in a step."""
        if self._running.is_in_step():
            raise FailedPreconditionError(
                f"{self._what} can't wait for {name!r:.80} within a step; wait before or after the step"
            )

    @block
    def _attempting(self, name: str, arguments: Arguments) -> Generator[None]:
        if self.rules.shows_arguments:
            self._arguments[name] = arguments
        is_main_thread = threading.get_ident() == self.run.thread
        if is_main_thread:
            self.run.own_steps += 1
        begun_s = time.monotonic()
        try:
            with super()._attempting(name, arguments):
                yield
        except asyncio.CancelledError:
            if not self._running.is_in_step():
                self.run.calls.cut[name] = time.monotonic() - begun_s
            raise
        except Exception as error:
            # A replay of the outer step's error skips the inner steps, so theirs would come at a wrong time.
            if self._running.is_in_step():
                self.run.calls.errors.add(name, error, self.run.calls.tasks.current(), is_counted=False)
            else:
                self.run.note_error(name, error)
            raise
        finally:
            self._arguments.pop(name, None)
            self.run.calls.slow.drop(name)
            if is_main_thread:
                self.run.own_steps -= 1

    def _result_of(self, kept: StepResult) -> Any:
        if kept.error is None:
            return kept.value
        error, calls = kept.failure(), self.run.calls
        calls.errors.add(kept.name, error, calls.tasks.current(), is_counted=False)
        self.forget_step(kept.name)  # as in the run that has stored it
        raise error

    async def _find_result(self, name: str) -> StepResult | None:
        run = self.run
        await run.replay(name)
        if (row := await run.stored(run.keys.named("step", name))) is not None:
            return StepResult(name, codec.decode(row.value), None)
        if (row := await run.stored(run.keys.named("step failed", name))) is not None:
            return StepResult(name, *codec.decode_row(row.value, tuple[str, str], f"step {name!r:.80}"))
        if (row := await run.stored(run.keys.named("step dropped", name))) is not None:
            self._running.dropped_by[name] = codec.decode_row(row.value, int, f"step {name!r:.80}")
        await self.check_order(name)
        run.calls.order.note_new_step(name)
        await run.repeat_cut(name)
        await run.check_cancel(name)
        return None

    async def _begin_attempt(self, name: str) -> None:
        await super()._begin_attempt(name)
        self.run.calls.slow.begin(name)

    async def _before_attempt(self, name: str) -> None:
        run = self.run
        if run.calls.tasks.is_shared:
            await run.calls.errors.wait_for_stored()
        await run.end_replay(name)
        # This may be a nested step in a thread pool, which doesn't inherit the outer step's context.
        if not run.own_steps or self._running.is_in_step():
            await run.leave_if_stopping(name)
        await run.require_function()

    async def _store_result(
        self, name: str, encoded: bytes, error: str | None, seconds: float | None
    ) -> None:
        run = self.run
        if error is None:
            put, entry = Put(run.keys.named("step", name), encoded), TimelineRow("step", name, seconds)
        else:
            message = codec.decode(encoded)
            put = Put(run.keys.named("step failed", name), codec.encode([message, error], "result"))
            entry = TimelineRow("step", name, seconds, failure=Failure(f"{error}: {message}"[:1_000]))
        with run.calls.slow.ending(name) as deletes:
            await run.write_result(put, run.entry(entry), *deletes)

    async def _store_attempt(self, name: str, number: int, seconds: float, failure: Failure) -> None:
        run, arguments = self.run, self._arguments.get(name)
        shown = None if arguments is None else describe_arguments(*arguments)
        entry = TimelineRow("attempt", name, seconds, number, failure, arguments=shown)
        with run.calls.slow.ending(name) as deletes:
            await run.write(run.entry(entry), *deletes)

    # ---- the pauses between attempts

    def _pause_key(self, name: str) -> bytes:
        return self.run.keys.named("step pause", name, self.run.calls.errors.counts[name])

    async def _resume_attempts(self, name: str) -> int:
        """See `StepRunner._resume_attempts`.

        The count survives a retry of the whole job. Each wait resets the job's retries, so a step that
        started counting again would be attempted for ever.
        """
        if self._running.is_in_step() or (row := await self.run.stored(self._pause_key(name))) is None:
            return 0
        pause = codec.decode_row(row.value, StepPause, f"the pause of step {name!r:.80}")
        await self._wait(pause.wait)
        return pause.attempt

    async def _pause(self, name: str, attempt: int, pause_s: float) -> None:
        run, suspend_after_s = self.run, self.options.suspend_after_s
        if self._running.is_in_step(other_than=name):
            await asyncio.sleep(pause_s)
        elif suspend_after_s is None or pause_s < suspend_after_s:
            end_s = time.monotonic() + pause_s
            if callable(self.options.wait):  # the service has asked for this, so it outlasts the try
                run.not_before_ms = max(run.not_before_ms, now_ms() + int(min(pause_s, _PAUSE_S_MAX) * 1_000))
            while (left_s := end_s - time.monotonic()) > 0:
                await self._before_attempt(name)
                await asyncio.sleep(min(left_s, POLL_S))
        else:
            await run.require_function()
            call, now = run.calls.errors.counts[name] + 1, now_ms()
            label = f"{name[:900]}: before attempt {attempt + 1}" + (f" of call {call}" if call > 1 else "")
            new = WaitRecord("sleep", label, now, now + int(min(pause_s, _PAUSE_S_MAX) * 1_000))
            key = run.keys.named("step wait", label)
            await run.stored(key)  # drops what was read ahead: an earlier retry() may have left this wait
            await run.write(
                Put(self._pause_key(name), msgspec.msgpack.encode(StepPause(attempt, new))),
                Put(key, msgspec.msgpack.encode(new)),
                run.entry(TimelineRow("wait", label)),
            )
            await self._wait(new)

    async def _wait(self, pause: WaitRecord) -> None:
        self.run.calls.pauses.add(pause.name)
        await wait(self.run, pause, poll_sleep, [])
