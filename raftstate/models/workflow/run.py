"""Runs the steps of a claimed workflow, and stores their results.

A workflow's claim is a lock with a TTL. It lets one worker at a time write to the workflow.

    ("workflow", name, "owner")    the claim, see `claim`

Each result is written once, in a transaction that compares the claim, and never changes. After a crash, the
next owner runs the same code. Steps with a stored result return it, and work continues at the first step
without one.
"""

from __future__ import annotations

import asyncio
import builtins
import copy
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from types import TracebackType
from typing import Any, Self

from raftstate._util.sync_wrapper import same_arguments
from raftstate.errors import ConflictError, FailedPreconditionError, RaftstateError, StepFailedError
from raftstate.models.base.arguments import duration_s, plain_name
from raftstate.models.base.change import Change, commit, commit_all
from raftstate.models.base.claim import Claim, FencedStore
from raftstate.models.base.failures import Failure
from raftstate.models.base.sigterm import Sigterm
from raftstate.models.base.steps.blocks import block
from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.steps.options import ErrorClasses, Options, RetryOn, RetryWait, warning_of_resets
from raftstate.models.base.steps.runner import Arguments, StepRunner, last_step
from raftstate.models.base.steps.running import RunningSteps, log
from raftstate.models.base.steps.stored import StoredRows
from raftstate.models.base.steps.threads import code_of
from raftstate.models.base.store import Store, Timeout
from raftstate.models.codec.migrations import Migrations
from raftstate.models.workflow.deletion import finish_delete
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.models.workflow.keys import claim_key, prefix_of, step_span
from raftstate.models.workflow.payments.guard import PaymentGuard
from raftstate.models.workflow.recording import Recording
from raftstate.models.workflow.reports import Listener
from raftstate.models.workflow.rows import CheckpointRows, Loaded
from raftstate.models.workflow.steps import (
    Step,
    list_steps,
    put_attempt,
    put_step,
    record_of,
    result_in,
    step_key,
    step_row,
    whole_step,
)
from raftstate.models.workflow.workflow import AsyncWorkflow
from raftstate.protocol.clocks import without_deadlines
from raftstate.protocol.limits import as_seconds
from raftstate.protocol.operations import Put
from raftstate.protocol.waiting import limiting_requests, look_s


class AsyncWorkflowRun(AsyncWorkflow, StepRunner):
    """A workflow that this worker has claimed. `AsyncWorkflow.claim` makes it.

        async with store.workflow("ingest-42").claim() as run:
            files = await run.step("list", list_files)
            for file in files:
                await run.step(f"load {file}", load, file)
            await run.checkpoint({"files": files})

    Entering waits until no other worker has the workflow. If this worker is paused for so long that another
    one takes over, all its further writes raise `ConflictError`. A claim keeps out only other claims: a
    program without one can still save checkpoints, add events or delete the workflow.

    Args:
        store: the store that holds the workflow.
        name: the workflow's name.
        ttl: how long the claim survives a worker that has died or lost its connection, in seconds.
        timeout: how long to wait for the claim, in seconds; None: for ever.
        strict: see `AsyncWorkflow.claim`.
        migrations: see `AsyncClient.workflow`.
        on_checkpoint: see `AsyncClient.workflow`.
        expiry: see `AsyncWorkflow`.
        record: see `AsyncWorkflow.claim`.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        strict: bool,
        migrations: Migrations | None,
        on_checkpoint: Listener | None,
        expiry: WorkflowExpiry | None = None,
        record: bool = True,
    ) -> None:
        prefix = prefix_of(name)
        what = f"workflow {name!r}"
        self._unfenced = store
        self._claim = Claim(store, claim_key(prefix), what, as_seconds(ttl))
        self._timeout_s = None if timeout is None else duration_s(timeout, "timeout")
        self._sigterm = Sigterm()
        StepRunner.__init__(self, what, RunningSteps(what, ("workflow", plain_name(name))))
        self._strict = strict
        self._stored = StoredRows(step_span(prefix), is_only_writer=False)
        self._earlier_steps: list[set[str]] = []
        """One set of the steps that already had a result before this run; empty: not read yet. Copies of the
        run share the list.
        """
        self._pending_results: dict[bytes, bytes] = {}
        """Rows of results that the next checkpoint will store."""
        fenced = FencedStore(store, self._claim)
        expiry = expiry or WorkflowExpiry(store, name)
        super().__init__(fenced, name, migrations=migrations, on_checkpoint=on_checkpoint, expiry=expiry)
        self._recording = Recording(fenced, self._rows, expiry, self._clock) if record else None
        self._payments = PaymentGuard(what, self._rows, self._running, self._active)
        self._unstored_life: list[Change] = []
        """What a run without a record must store before its first step. Copies of the run share the list."""

    @property
    def token(self) -> int:
        """The fencing token. It grows with each claim. Pass it to other systems that the steps write to."""
        return self._claim.token

    async def __aenter__(self) -> Self:
        with limiting_requests(look_s(self._timeout_s) if self._timeout_s else None):
            await self._begin_run()
        self._payments.main_flow = self.task
        last_step.set("")
        return self

    async def _begin_run(self) -> None:
        self.task = asyncio.current_task()
        self._sigterm.begin(self.task)
        try:
            await self._expiry.before_write(None, always_read=True)
            await self._claim.take(self._timeout_s)
        except BaseException:  # if this object is entered twice, the first block keeps the claim
            async with self._sigterm.closing_task():
                raise
        try:
            await finish_delete(self._rows, self.events)
            life = await self._payments.begin(self.events)
            if self._recording:
                await self._recording.start(life)
            else:
                self._unstored_life += [life] if life.operations else []
                await self._expiry.update_entry(None)
        except BaseException:
            async with self._sigterm.closing_task():
                await self._claim.release()
                raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        async with self._sigterm.closing_task():
            try:
                if error is None or isinstance(error, Exception):  # a cancel or Ctrl-C must not wait
                    await self._running.finish(self._has_claim)
                await self._running.flush()
                if not self._running.has_any:  # else a payment may still come
                    await self._end_errors()
                if error is None and self._pending_results:
                    with without_deadlines():
                        await commit(self._rows.store, self._prepare_pending)
            except BaseException as exit_error:
                error = exit_error
                raise
            finally:
                try:
                    if self._recording:
                        await self._recording.end(error)
                finally:
                    await self._claim.release()

    async def _end_errors(self) -> None:
        try:
            await self._payments.errors.end()
        except RaftstateError as error:  # the program's own exception matters more
            log.warning("failed steps of %s may not run again: %s", self._what, error)

    async def _prepare_pending(self) -> Change:
        return Change((), tuple(Put(*row) for row in self._pending_results.items()))

    async def _save(
        self,
        encoded: bytes,
        metadata: bytes,
        tag: str | None,
        timeout: Timeout,
        extra: Callable[[], Awaitable[Change]],
    ) -> Loaded:
        results = Change()

        async def with_results() -> Change:
            nonlocal results
            results = await self._prepare_pending()
            return results + await extra()

        with without_deadlines() if self._pending_results else nullcontext():  # or the steps would run again
            loaded = await super()._save(encoded, metadata, tag, timeout, with_results)
        for put in results.operations:
            self._pending_results.pop(put.key, None)
        return loaded

    @same_arguments(AsyncWorkflow.claim)
    def claim(self, **_: Any) -> AsyncWorkflowRun:
        """Raise `FailedPreconditionError`: claiming again would wait for ever."""
        raise FailedPreconditionError(f"this run of workflow {self.name!r} has a claim already")

    async def delete(self, *, timeout: Timeout = None) -> None:
        """Delete the workflow; see `AsyncWorkflow.delete`. This run can't write any more."""
        await super().delete(timeout=timeout)
        self._pending_results.clear()
        self._stored.clear()
        self._payments.errors.clear()

    async def steps(self, *, timeout: Timeout = None) -> builtins.list[Step]:
        """Return the steps with a stored result. The run may then skip them, also the payments among them."""
        self._payments.is_resuming = True
        return await super().steps(timeout=timeout)

    def _open(self, name: str, store: Store | None = None, owner: str | None = None) -> AsyncWorkflow:
        return super()._open(name, store or self._unfenced, owner)

    @warning_of_resets(lambda run: run.options)
    def with_options(
        self,
        *,
        retries: int = 0,
        wait: RetryWait = 1.0,
        timeout: float | timedelta | None = None,
        keep_errors: ErrorClasses = (),
        with_checkpoint: bool = False,
        retry_on: RetryOn = Exception,
    ) -> Self:
        """Return this run with other options for its steps.

            retrying = run.with_options(retries=5, timeout=30)
            await retrying.step("fetch", fetch, url)

        Options that you don't name get their defaults. The log warns if that undoes an earlier call.

        Args:
            retries: how often to repeat a step that raised.
            wait: seconds before the first retry. Each further wait is twice as long, up to a minute; a longer
                first wait stays the same. Or a function that gets the error and the attempt's number, from 1,
                and returns the wait; if it returns None, the default applies.
            timeout: seconds for each attempt. A longer one is cancelled and fails with `StepTimeoutError`. In
                asyncio, call a plain function with `asyncio.to_thread`, or it has no timeout. A thread can't
                be stopped, so a step on a thread is not retried after a timeout.
            keep_errors: exceptions that count as the step's final result. They are stored, and the step is
                never repeated: from then on it raises `StepFailedError`, in every run.
            with_checkpoint: store results together with the next `checkpoint`, in one transaction, instead of
                at once. Without a next checkpoint, the end of the claim's block stores them, unless it ends
                with an exception: then the steps run again. Use this for a few small results.
            retry_on: the errors to retry: a class, a tuple of classes, or a function that gets the error and
                returns whether to retry it. `NonRetryableError` is never retried.
        """
        changed = copy.copy(self)
        changed.options = Options.of(
            retries, wait, timeout, keep_errors, retry_on, with_checkpoint=with_checkpoint
        )
        return changed

    def _check_name(self, name: str) -> None:
        step_key(self._rows, name)

    def _require_claim(self) -> None:
        self._claim.held()

    def _has_claim(self) -> bool:
        try:
            self._claim.held()
        except ConflictError:
            return False
        return True

    async def _before_attempt(self, name: str) -> None:
        if self._running.is_closed:
            raise ConflictError(f"the block that has claimed {self._what} has ended, so no more steps begin")
        await self._payments.load(self._stored)
        await commit_all(self._rows.store, self._unstored_life)
        self._unstored_life.clear()

    def _calling(self, name: str) -> AbstractContextManager[None]:
        return self._payments.calling(name)

    async def _begin(self, name: str, function: object) -> StepResult | int:
        self._payments.errors.raise_kept(name, code_of(function))
        return await super()._begin(name, function)

    async def _begin_attempt(self, name: str) -> None:
        errors = self._payments.errors
        for inner in self._inner_names.get(name, ()):
            del errors.calls[inner]
        await super()._begin_attempt(name)
        try:
            await errors.before_attempt(name, self._payments.calls[name], self._code[name])
        except BaseException:
            self._running.attempts.pop(name, None)
            raise

    @block
    def _attempting(self, name: str, arguments: Arguments) -> Generator[None]:
        try:
            with super()._attempting(name, arguments):
                yield
        except BaseException as error:
            is_stored = isinstance(error, StepFailedError) and self.options.keep_errors
            if not is_stored and not self._payments.refusals:
                self._payments.errors.note(name, self._payments.calls[name], error)
            raise

    async def _next_attempt(self, name: str, attempt: int, error: Exception) -> float:
        if self._payments.refusals:  # no retry would help, and `keep_errors` would outlast the repair
            await self._note_attempt(name, attempt, error)
            raise error
        return await super()._next_attempt(name, attempt, error)

    async def _end_step(self, name: str, result: object) -> StepResult:
        if name in self._payments.refusals:  # its function has swallowed that, and has not paid
            await self._next_attempt(name, 1, self._payments.refusals[name])
        return await super()._end_step(name, result)

    async def _find_result(self, name: str) -> StepResult | None:
        row = await self._stored.get(self._rows.store, step_key(self._rows, name))
        if (record := await whole_step(self._rows, row, None)) is not None:
            return result_in(record)
        if self._strict:
            self._require_claim()
            await self._check_order(name)
        return None

    async def _store_result(
        self, name: str, encoded: bytes, error: str | None, seconds: float | None
    ) -> None:
        mark = self._payments.mark_of(name)
        record = await record_of(self.name, self._now(), name, encoded, error, seconds, mark)
        if self.options.with_checkpoint and error is None:
            self._pending_results[step_key(self._rows, name)] = step_row(record, record.payload)
        else:
            with without_deadlines():
                await put_step(self._rows, record, None)

    async def _store_attempt(self, name: str, number: int, seconds: float, failure: Failure) -> None:
        await put_attempt(
            self._rows, name, number, self._now(), seconds, failure, self._payments.mark_of(name)
        )

    async def _check_order(self, name: str) -> None:
        """Raise `FailedPreconditionError` if there are stored results that the code has not asked for yet.

        With `strict=True`, this is checked before each step that has no result.
        """
        if not self._earlier_steps:
            self._earlier_steps.append({step.name for step in await list_steps(self._rows, None)})
        skipped = sorted(self._earlier_steps[0] - self._begun.keys())
        if skipped:
            named = ", ".join(map(repr, skipped[:3])) + (", ..." if skipped[3:] else "")
            raise FailedPreconditionError(
                f"step {name!r} of workflow {self.name!r} has no result, but {named} has one, which this code"
                " did not ask for before. If a step was renamed or moved, give it its old name or place; if"
                " this is meant, claim the workflow without strict=True"
            )


def with_store(run: AsyncWorkflowRun, wrap: Callable[[Store], Store]) -> AsyncWorkflowRun:
    """Return a copy of a run whose steps use a wrapped store. It shares the run's claim."""
    wrapped = copy.copy(run)
    wrapped._store = wrap(run._store)
    wrapped._rows = CheckpointRows(wrap(run._rows.store), run.name)
    return wrapped
