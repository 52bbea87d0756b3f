"""Durable runs of Pydantic AI's agents: requests and tool calls become steps of a workflow or a job.

    agent = Agent("openai:gpt-5", name="helper", capabilities=[RaftDurability()])
    async with store.workflow("ticket-7").claim() as run:
        with durable(run):
            result = await agent.run("What does ticket 7 want?")

If the worker dies, the next one runs the same code. Steps that have a result are not repeated.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import replace
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    CapabilityOperationId,
    DurabilityEngineSpec,
    JournalCallableOperationBackend,
    ModelRequestId,
    RoleBasedOperationConfig,
    conversation_id_from_run_id,
    is_non_retryable,
)
from pydantic_ai.messages import BinaryContent, FileUrl, TextContent, UserContent
from pydantic_core import to_json
from xxhash import xxh3_64, xxh3_64_hexdigest

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.integrations._shared.retry import RetryingStore
from raftstate.integrations.pydantic_ai.renamed import StoredNames
from raftstate.integrations.pydantic_ai.waiters import JobWaiter, Waiter, deferred_calls, wait_name
from raftstate.models import AsyncJob, AsyncWorkflowRun
from raftstate.models.base.steps.runner import StepRunner, last_step
from raftstate.models.base.steps.running import FINISH_S, open_steps
from raftstate.models.interface.steps import free_name, now_s, steps_of, untyped, without_strict
from raftstate.models.queue.run.raised import note_task
from raftstate.models.queue.typed.context import AsyncJobContext
from raftstate.models.workflow.run import with_store

_counts: WeakKeyDictionary[object, Counter[str]] = WeakKeyDictionary()
"""For each claim, how often agents have used each name. Repeated names get a number."""
_stored_names: WeakKeyDictionary[object, StoredNames] = WeakKeyDictionary()


class _Journal:
    """Runs the operations of agents as steps, and names them.

    After a crash, the same code runs again and must find its results. So each operation must get the same
    name every time, even if tasks run in a different order.
    """

    def __init__(self, run: AsyncWorkflowRun | AsyncJob, compare_prompts: bool) -> None:
        self.job_or_run = run if isinstance(run, AsyncJob) else with_store(run, RetryingStore)
        self.run, self.claim, self._name, self._what = steps_of(self.job_or_run)
        self._compare_prompts = compare_prompts
        self.depth = len(open_steps.get())
        self._counts = _counts.setdefault(self.claim, Counter())
        self._stored_names = _stored_names.setdefault(self.claim, StoredNames())
        self._scopes: dict[str, str] = {}
        """The text in the names of a run's steps, by the run's id; see `scope`."""
        self._failed: dict[str, str] = {}
        """The step names of operations that have failed, which their next attempts use again."""
        self._tool_calls: dict[str, object] = {}
        """The steps of tool calls that are under way, each with the id of its agent's run."""

    def next_run_id(self, agent: str) -> str:
        """Return the id of an agent's next run.

        Several tasks may start runs in a different order each time. So in a task other than the claim's own,
        runs are numbered separately after each step of the workflow. In a task that has not done a step yet,
        they are numbered separately after the task's first run.
        """
        scope = _scope.get()
        if last_step.get():
            scope += f" after {last_step.get()}"
        number = self._count(f"run of {agent}{scope}")
        if not scope and asyncio.current_task() is not self.run.task:
            last_step.set(f"{agent} {number}")
        id = f"{self._name}:{agent}{scope}" + (f" #{number}" if number > 1 else "")
        self._scopes[id] = scope + (f" of run {number}" if number > 1 else "")
        return id

    def scope(self, run_id: str) -> str:
        """Return the text that the names of a run's steps contain. The user may have chosen the run's id."""
        return self._scopes.get(run_id, f"{_scope.get()} of run {run_id}")

    async def run_step(
        self, id: Any, name: str, cache_key: tuple[Any, ...], body: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Run an operation as a step, and return its result.

        Agents and tools may run at the same time, so that their steps come in a different order each time. So
        steps are numbered separately for each agent's run, each tool call and each set of arguments.

        If the operation fails and the agent continues, the next attempt gets the same name. So after a crash,
        the first attempt returns the stored result, even if that came from a fallback model.
        """
        # `id`, `name` and `cache_key` are Pydantic AI's: the kind of operation, its name, and its arguments.
        if isinstance(id, CapabilityOperationId):
            arguments = to_json(cache_key[1], fallback=lambda value: type(value).__qualname__)
            name = f"{name} {xxh3_64_hexdigest(arguments)}"
        scope = _scope.get()
        run_id = None
        for part in cache_key:  # a context or an event may belong to a tool call
            if tool_call_id := getattr(part, "tool_call_id", None):
                scope = _scope_of_call(scope, tool_call_id)
                run_id = getattr(part, "run_id", run_id)
        name += scope
        purpose = f"request of {cache_key[-1].run_id}" if isinstance(id, ModelRequestId) else name
        if purpose in self._failed:
            name = self._failed.pop(purpose)
        else:
            number = self._count(name)
            name = f"{name} #{number}" if number > 1 else name
            name = await self._stored_names.find(self.job_or_run, name, scope)
        run = copy(self.run)
        prompt = None
        # A run whose id the user has chosen is not compared.
        if isinstance(id, ModelRequestId) and cache_key[-1].run_id in self._scopes:
            prompt = _digest(cache_key[-1].prompt)

        async def attempt() -> Any:
            try:
                result = await body()
            except Exception as error:
                if is_non_retryable(error):
                    run.options = run.options._replace(retries=0)
                raise
            return result if prompt is None else {**result, _PROMPT: prompt}

        last = last_step.get()
        try:
            result = await (
                run.step(name, attempt) if run_id is None else self._call_tool(run, name, attempt, run_id)
            )
            if prompt is not None and self._compare_prompts and result.get(_PROMPT, prompt) != prompt:
                free_name(run, name)  # so that another attempt gets the same error
                raise FailedPreconditionError(
                    f"{self._what} has stored the answer to another prompt for this run of an agent."
                    " Use a new workflow for each question, or give each run a run_id. If you have only"
                    " changed the words of the prompt, durable(run, compare_prompts=False) uses the stored"
                    " answer"
                )
            if isinstance(id, ModelRequestId) and not id.streaming:
                return result.get("response", result)  # a stream's result may have more than the response
            return result
        except BaseException:
            self._failed[purpose] = name
            raise
        finally:
            last_step.set(last)

    async def _call_tool(self, run: StepRunner, name: str, attempt: Callable[[], Any], run_id: str) -> Any:
        """Run the step of a tool call. If it fails, let its siblings finish: the agent would cancel them."""
        self._tool_calls[name] = run_id
        try:
            return await run.step(name, attempt)
        except Exception:
            del self._tool_calls[name]
            end_s = time.monotonic() + FINISH_S
            while run_id in self._tool_calls.values() and time.monotonic() < end_s:  # noqa: ASYNC110 - rare
                await asyncio.sleep(0.01)
            raise
        finally:
            self._tool_calls.pop(name, None)

    def unique(self, name: str) -> str:
        """Return a name for a step that no other step of the agent's run has."""
        name += _scope.get()
        number = self._count(name)
        return name if number == 1 else f"{name} #{number}"

    async def record(self, name: str, body: Callable[[], Any]) -> Any:
        """Run a step with exactly this name, and return its result."""
        # A workflow may have stored later steps, but not these.
        run = without_strict(self.run)
        last = last_step.get()
        try:
            return await run.step(name, body)
        finally:
            last_step.set(last)

    def _count(self, name: str) -> int:
        self._counts[name] += 1
        return self._counts[name]


_journal: ContextVar[_Journal | None] = ContextVar("raftstate_journal", default=None)
_scope: ContextVar[str] = ContextVar("raftstate_scope", default="")
"""The agent's run and the tool calls that the current code is part of, as text for the names of steps."""
_PROMPT = "raftstate_prompt"
"""The key of the prompt's digest in the stored result of a model request. Pydantic AI ignores it."""


def _digest(prompt: str | Sequence[UserContent] | None) -> str:
    """Return a digest of a prompt's text and files.

    It leaves out the query of a URL, which often contains a signature that differs each time.
    """
    digest = xxh3_64()
    for part in [prompt] if isinstance(prompt, str) else prompt or ():
        match part:
            case str(text) | TextContent(content=text):
                digest.update(text.encode(errors="surrogatepass"))
            case BinaryContent(data=data):
                digest.update(data)
            case FileUrl(url=url):
                digest.update(url.partition("?")[0].encode())
    return digest.hexdigest()


def _scope_of_call(scope: str, tool_call_id: str) -> str:
    call = f" for {tool_call_id}"
    return scope if scope.endswith(call) else scope + call


def _active_journal() -> _Journal | None:
    """Return the journal of the `durable` block that contains the current code.

    None: there is no such block, or the code runs within a step. The step is stored as a whole, so its parts
    need no steps of their own.
    """
    journal = _journal.get()
    return journal if journal is not None and journal.depth == len(open_steps.get()) else None


@contextmanager
def durable(
    run: AsyncWorkflowRun | AsyncJob | AsyncJobContext, *, compare_prompts: bool = True
) -> Iterator[None]:
    """Within this block, store the results of agents that have `RaftDurability` as steps of a workflow.

    Instead of a claimed workflow, a job's function can give its job or context. Then `durable_sleep` and
    waits for external events free the worker, as `AsyncJob.sleep` does. A wait for approvals is a question of
    the job, so True or False can answer it, besides the token. In a new job, prefer `run_agent`.

    A deploy may turn streaming on or off, and move tools between toolsets. It must keep the agent's name.
    A run stores the list of each dynamic toolset and MCP server. It fails, and repeats nothing, if a tool
    that it has called is removed, or moves into or out of such a list. Put the tool back until the run ends.

    The code in the block runs again after a crash, and must do the same each time. This includes output
    functions, validators and hooks of agents. The code may also use other steps of the workflow.

    If a step fails, the agent's run fails, too: with `ConflictError` if another worker has the workflow, or
    with `InvalidArgumentError` if a result is too large. Errors are not stored, so the next worker tries the
    step again. To retry failed steps, use `run.with_options(retries=3)`, not a loop around the agent's run.

    Several tasks may run agents at the same time. Each task must begin with a step of the workflow, or the
    tasks must always start their first runs in the same order. Otherwise give each run a `run_id`.

    If the workflow has stored the answer to another prompt, the agent's run fails with
    `FailedPreconditionError`. Runs that you give a `run_id` are not compared. If you have changed the words
    of a prompt, use `compare_prompts=False` to finish the workflows that began before.

    A tool call is one step, even if the tool runs other agents. With `Tool(ask, durable=False)`, the call is
    no step, but the requests and tool calls of these agents are steps. Then their usage is also counted after
    a crash.
    """
    run, calling = untyped(run)
    if not isinstance(run, AsyncWorkflowRun | AsyncJob):
        raise InvalidArgumentError(
            "durable takes a claimed workflow of a client for asyncio, as in `async with"
            f" store.workflow(name).claim() as run`, or the job of such a client's worker;"
            f" got {run!r:.80}",
            field="run",
        )
    outer = _journal.get()
    inner = _Journal(run, compare_prompts)
    is_same = outer is not None and outer.claim is inner.claim
    scope = _scope.set(_scope.get() if is_same else "")
    journal = _journal.set(inner)
    try:
        with calling:
            yield
    finally:
        _journal.reset(journal)
        _scope.reset(scope)


class _Backend(JournalCallableOperationBackend[None]):
    async def execute(
        self,
        *,
        operation_id: Any,
        name: str,
        body: Callable[[], Awaitable[Any]],
        cache_key: tuple[object, ...],
        config: None,
    ) -> Any:
        journal = _active_journal()
        assert journal is not None  # Pydantic AI only calls this if `in_durable_context` is true
        return await journal.run_step(operation_id, name, cache_key, body)


class RaftDurability(BaseDurabilityCapability[Any]):
    """Makes an agent's runs durable within a `durable` block. Elsewhere it has no effect.

    The agent needs a name.
    """

    engine_spec: ClassVar[DurabilityEngineSpec] = DurabilityEngineSpec(
        engine_name="raftstate",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=JSON_CODEC,
        toolset_lifecycles={
            "function": "enter-always",
            "mcp": "enter-in-durable-unit",
            "dynamic": "enter-never",
        },
        nondeterminism_error_types=(FailedPreconditionError,),  # another prompt, or a strict claim
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    _waiting_handlers: tuple[Any, ...] = ()
    """The agent's handlers of deferred calls that take a token, and so wait for an answer."""

    def for_agent(self, agent: Any) -> Any:
        """Return the copy that belongs to an agent."""
        found: list[Any] = []
        agent.root_capability.apply(found.append)
        own = copy(self)
        own._waiting_handlers = tuple(
            each for each in found if isinstance(each, HandleDeferredToolCalls) and each.get_ordering()
        )
        return super(RaftDurability, own).for_agent(agent)

    def get_ordering(self) -> Any:
        """Come before the handlers that wait, in order to see their calls."""
        return replace(super().get_ordering(), wraps=self._waiting_handlers)

    async def handle_deferred_tool_calls(self, ctx: Any, *, requests: Any) -> None:
        """Note the calls for which the next handler waits. In a job, they become a question."""
        deferred_calls.set({each.name: requests for each in self._waiting_handlers})

    @property
    def in_durable_context(self) -> bool:
        """Whether the current code runs in a `durable` block, but not within a step."""
        return _active_journal() is not None

    @property
    def in_durable_unit(self) -> bool:
        """Whether the current code runs within a step of a `durable` block."""
        return _journal.get() is not None and not self.in_durable_context

    def get_default_run_id(self) -> str | None:
        """Return an id that is the same each time the workflow runs, or None outside of a `durable` block."""
        journal = _active_journal()
        return None if journal is None else journal.next_run_id(self.name)

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Return an id that is the same each time the workflow runs, or None outside of a `durable` block."""
        return conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def durable_sleep(self, seconds: float) -> None:
        """Wait. If the worker dies meanwhile, the next one waits only for the rest of the time."""
        journal = _active_journal()
        if journal is None:
            await super().durable_sleep(seconds)
            return
        name = journal.unique(f"{self.name}__sleep")
        if isinstance(journal.job_or_run, AsyncJob):
            await journal.job_or_run.sleep(wait_name(name), max(0, seconds))
            return
        run = journal.job_or_run
        until = await journal.record(name, lambda: now_s(run) + seconds)
        await asyncio.sleep(until - now_s(run))

    def external_event_waiter(self) -> Waiter | JobWaiter | None:
        """Return what waits for answers from outside, see `resolve_external_event`."""
        journal = _active_journal()
        if journal is None:
            return None
        if isinstance(journal.job_or_run, AsyncJob):
            return JobWaiter(journal, self.name, journal.job_or_run)
        return Waiter(journal, self.name, journal.job_or_run)

    async def wrap_run(self, ctx: Any, *, handler: Any) -> Any:
        """Run the agent. Its steps are numbered separately from those of other runs."""
        journal = _active_journal()
        if journal is None:
            return await super().wrap_run(ctx, handler=handler)
        token = _scope.set(journal.scope(ctx.run_id))
        note_task()  # other tasks make its calls, and a job must know that they act for this one
        try:
            return await super().wrap_run(ctx, handler=handler)
        finally:
            _scope.reset(token)

    async def wrap_tool_execute(self, ctx: Any, *, call: Any, tool_def: Any, args: Any, handler: Any) -> Any:
        """Call a tool. If the call is no step, the steps of agents in it are numbered separately."""
        token = _scope.set(_scope_of_call(_scope.get(), call.tool_call_id))
        try:
            return await super().wrap_tool_execute(
                ctx, call=call, tool_def=tool_def, args=args, handler=handler
            )
        finally:
            _scope.reset(token)

    def get_durable_operation_backend(self) -> JournalCallableOperationBackend[None]:
        """Return the backend that runs the agent's operations as steps."""
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return _Backend(agent_name=self.name, default_model_id=self.default_model_id, config=config)
