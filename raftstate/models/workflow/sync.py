"""Workflows for programs without an event loop."""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import datetime
from typing import Any, ParamSpec, Self, TypeVar, overload

from raftstate._util.sync_wrapper import Run, SyncWrapper, blocking, opening, same_arguments
from raftstate.models.base.follow import Follower
from raftstate.models.base.sigterm import SyncBlock
from raftstate.models.base.steps.sync import run_step
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import Key
from raftstate.models.workflow.autosave import Autosave
from raftstate.models.workflow.events import Events
from raftstate.models.workflow.payments.guard import current_flow
from raftstate.models.workflow.run import AsyncWorkflowRun
from raftstate.models.workflow.states import Restored
from raftstate.models.workflow.workflow import AsyncWorkflow

P = ParamSpec("P")
T = TypeVar("T")


class Workflow(SyncWrapper[AsyncWorkflow]):
    """A workflow for threads; see `AsyncWorkflow`. Threads may share it.

    Args:
        inner: the async workflow.
        run: runs a coroutine on the event loop of `inner`.
    """

    def __init__(self, inner: AsyncWorkflow, run: Run) -> None:
        super().__init__(inner, run)
        self.name = inner.name
        self.events = Events(inner.events, run)
        """The workflow's events; see `Events`."""

    checkpoint = blocking(AsyncWorkflow.checkpoint, AsyncWorkflow._begin_checkpoint)
    autosave = opening(AsyncWorkflow.autosave, Autosave)
    list = blocking(AsyncWorkflow.list)
    steps = blocking(AsyncWorkflow.steps)
    runs = blocking(AsyncWorkflow.runs)
    failed_attempts = blocking(AsyncWorkflow.failed_attempts)
    follow = opening(AsyncWorkflow.follow, Follower)
    owner = blocking(AsyncWorkflow.owner)
    prune = blocking(AsyncWorkflow.prune)
    verify = blocking(AsyncWorkflow.verify)
    roll_back = blocking(AsyncWorkflow.roll_back)
    diff = blocking(AsyncWorkflow.diff)
    merge = blocking(AsyncWorkflow.merge)
    delete = blocking(AsyncWorkflow.delete)

    @overload
    def restore(
        self,
        id: str | None = None,
        *,
        type: type[T],
        revision: int | None = None,
        tag: str | None = None,
        at: datetime | None = None,
        keys: Collection[Key] | None = None,
        skip_damaged: bool = False,
        timeout: Timeout = None,
    ) -> Restored[T] | None: ...
    @overload
    def restore(
        self,
        id: str | None = None,
        *,
        type: object = Any,
        revision: int | None = None,
        tag: str | None = None,
        at: datetime | None = None,
        keys: Collection[Key] | None = None,
        skip_damaged: bool = False,
        timeout: Timeout = None,
    ) -> Restored[Any] | None: ...
    @same_arguments(AsyncWorkflow.restore)  # type: ignore[misc]  # mypy sees only its first overload
    def restore(self, *args: Any, **options: Any) -> Restored[Any] | None:
        """Return the newest saved state, or the one selected by an argument; see `AsyncWorkflow.restore`."""
        return self._run(self._async.restore(*args, **options))

    def fork(
        self, name: str, id: str | None = None, *, tag: str | None = None, timeout: Timeout = None
    ) -> Workflow:
        """Create another workflow that continues from a checkpoint of this one. See `AsyncWorkflow.fork`."""
        return Workflow(self._run(self._async.fork(name, id, tag=tag, timeout=timeout)), self._run)

    @same_arguments(AsyncWorkflow.claim)
    def claim(self, **options: Any) -> WorkflowRun:
        """Claim this workflow for one worker at a time; see `AsyncWorkflow.claim`."""
        return WorkflowRun(self._async.claim(**options), self._run)


class WorkflowRun(SyncBlock[AsyncWorkflowRun], Workflow):
    """A claimed workflow for threads; see `AsyncWorkflowRun`. `Workflow.claim` makes it. Steps run on the
    calling thread.

        with store.workflow("ingest-42").claim() as run:
            files = run.step("list", list_files)
            for file in files:
                run.step(f"load {file}", load, file)
            run.checkpoint({"files": files})
    """

    _async: AsyncWorkflowRun

    def __enter__(self) -> Self:
        super().__enter__()
        self._async._payments.main_flow = current_flow()
        return self

    @property
    def token(self) -> int:
        """The fencing token; see `AsyncWorkflowRun.token`."""
        return self._async.token

    @same_arguments(AsyncWorkflowRun.with_options)
    def with_options(self, **options: Any) -> WorkflowRun:
        """Return this run with other options for its steps; see `AsyncWorkflowRun.with_options`.

        A step with a timeout runs on a thread of its own. If it takes longer, it raises `StepTimeoutError`,
        but its function keeps running.
        """
        return WorkflowRun(self._async.with_options(**options), self._run)

    def step(self, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Run a step once and return its stored result; see `AsyncWorkflowRun.step`."""
        return run_step(self._async, self._run, name, function, *args, **kwargs)
