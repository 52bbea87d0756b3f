"""Makes the methods under `@durable_operation` steps, as the framework's own engines do.

    operations                  this run stores its operations
    billing.bill 0              a capability's id, the operation, and how many answers the model had given
    audit.record 1 call_7       the same within the hooks of a tool call

A run that began without the first step goes on without the others, so its replays make no new calls.
`loads` has the operations within the model's load of a capability.
"""

from __future__ import annotations

from dataclasses import is_dataclass
from datetime import datetime
from functools import partial
from importlib import import_module
from types import GenericAlias
from typing import Any

from pydantic import BaseModel, PydanticUserError, TypeAdapter
from pydantic_ai import RunContext, UserError
from pydantic_ai.capabilities import HandleDeferredToolCalls, WrapperCapability

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations._shared.agents.run import AgentRun
from raftstate.integrations.pydantic_ai.loads import load_around
from raftstate.integrations.pydantic_ai.outcomes import BYTES, RUN_CHANGES, call_in_step, own_context
from raftstate.integrations.pydantic_ai.states import noting_changes

_OPERATIONS = PrivateNames(
    "pydantic-ai-slim",
    "pydantic_ai.durable_exec._capability_operation",
    "collect_capability_operations _declares_durable_operations",
    words="_durable_operations",
)
"""The framework offers these only to an engine that is a capability in the agent's definition."""


async def install(run: AgentRun, ctx: Any) -> None:
    """Let the operations of a run's capabilities be steps. Warn of those that can't be."""
    require(_OPERATIONS)
    found, problems = _dispatchers(run, ctx.capabilities.values())
    if not found and not problems:
        return
    first = f"{run.prefix}operations"
    has_begun = await run.running.has_result(f"{run.prefix}model 1")
    if has_begun and not await run.running.has_result(first):
        return

    async def warn_once() -> None:
        for each in problems:
            await run.running.warn(f"a @durable_operation of {each}. So it runs again in each replay")

    await run.job.step(first, warn_once)
    ctx._durable_operations.update(found)


def _dispatchers(run: AgentRun, capabilities: Any) -> tuple[dict[tuple[str, str], Any], list[str]]:
    """Return a dispatcher for each capability's id and operation, and why others have none."""
    framework = import_module(_OPERATIONS.module)
    found = {}
    problems = []
    for capability in map(_declaring, capabilities):
        kind = type(capability)
        if isinstance(capability, HandleDeferredToolCalls):
            continue  # its operation only begins a wait, which needs one of the framework's engines
        if not framework._declares_durable_operations(kind):
            continue
        try:
            for name, declared in framework.collect_capability_operations(capability).items():
                if capability.id is None:
                    problems.append(f"{kind.__name__} has no name to be stored by; give the capability an id")
                elif declared.returns_model_request_context:
                    problems.append(f"{kind.__name__} changes the model's request, which can't be stored")
                else:
                    found[capability.id, name] = _Operation(run, capability, declared)
        except (UserError, PydanticUserError, NameError) as error:
            problems.append(f"{kind.__name__} has annotations that can't be stored ({error!s:.200})")
    return found, problems


def _declaring(capability: Any) -> Any:
    """Return the capability whose operations a wrapper offers under its id."""
    declares = import_module(_OPERATIONS.module)._declares_durable_operations
    while isinstance(capability, WrapperCapability) and not declares(type(capability)):
        if capability.id != capability.wrapped.id:
            break
        capability = capability.wrapped
    return capability


class _Call:
    """One call of an operation. `changes`: the methods in `RUN_CHANGES` that it has called."""

    def __init__(self, function: Any, ctx: Any, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        self._function = function
        self._ctx = ctx
        self._args = args
        self._named = named
        self.changes: list[str] = []
        self.has_run = False
        self.value: Any = None
        self.error: Exception | None = None

    async def run(self, own: Any) -> None:
        """Run the operation with a context of its own, and keep its value or its error."""
        for method in RUN_CHANGES:  # a tool can't call them, but an operation can run again
            setattr(own, method, partial(self._change_run, method))

        def in_step(value: Any) -> Any:
            return own if isinstance(value, RunContext) else value

        self.has_run = True
        self.error = None
        named = {key: in_step(value) for key, value in self._named.items()}
        try:
            self.value = await self._function(*map(in_step, self._args), **named)
        except Exception as error:  # noqa: BLE001 - `result` raises it
            self.error = error

    def result(self) -> Any:
        """Return the operation's value, or raise its error."""
        if self.error is not None:
            raise self.error
        return self.value

    def _change_run(self, method: str, *given: Any, **options: Any) -> Any:
        self.changes.append(method)
        return getattr(self._ctx, method)(*given, **options)


class _Operation:
    """Takes the calls of one operation. The first run, too, gets each result as it was stored."""

    def __init__(self, run: AgentRun, capability: Any, declared: Any) -> None:
        self._run = run
        self._name = f"{capability.id}.{declared.name}"
        self._function = partial(declared.function, capability)
        results: Any = GenericAlias(list, (declared.result_type,))
        self._results: TypeAdapter[Any] = TypeAdapter(results, config=BYTES)
        self._outer_step = run.running.current_step

    async def __call__(self, ctx: Any, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        run = self._run
        place = f"{run.turns} {ctx.tool_call_id or ''}".strip()
        if (load := load_around(run)) is not None:
            step = partial(load.step, self._name, place)
        elif run.running.current_step == self._outer_step:
            step = partial(run.job.step, run.numbered(run.name_of(self._name, place)))
        else:  # a tool's step covers this call
            return await self._function(*args, **named)

        call = _Call(self._function, ctx, args, named)
        spare = own_context(ctx)  # now, while the states are as the step will find them
        stored = await call_in_step(step, self._name, ctx, partial(self._run_and_dump, call))
        if stored is not None:
            return self._results.validate_json(stored)[0]
        if not call.has_run:
            with noting_changes():  # the step has stored usage and states, so they must not count again
                await call.run(spare)
        return call.result()

    async def _run_and_dump(self, call: _Call, own: Any) -> str | None:
        """Run a call, and return its result as JSON. None: each replay must run it again."""
        await call.run(own)
        if call.changes:  # also after an error: a replay that only raised it would miss the change
            await self._warn(f"calls ctx.{call.changes[0]}(), which can't be stored", "Call that in the hook")
            return None
        return await self._dump([call.result()])

    async def _dump(self, values: list[Any]) -> str | None:
        """Return a list with a result as JSON. None: it would not come back equal."""
        try:
            dumped = self._results.dump_json(values, warnings=False)
            restored = self._results.validate_json(dumped)
            if restored == values and _has_same_types(values, restored):
                return dumped.decode()
            why = "JSON changes it"
        except Exception as error:  # noqa: BLE001 - serializers, validators and `==` are the program's code
            why = type(error).__name__
        await self._warn(
            f"has a result that can't be stored ({why})",
            "Return a type that Pydantic can restore, and name it in the annotation",
        )
        return None

    async def _warn(self, problem: str, advice: str) -> None:
        await self._run.running.warn(
            f"the @durable_operation {self._name} {problem}. So it runs again in each replay. {advice}",
        )


def _has_same_types(value: Any, restored: Any) -> bool:
    """Return whether two equal values also have the same types. An `IntEnum` equals its plain number."""
    if type(value) is not type(restored):
        return type(value) is int and type(restored) is float  # `-> float` allows an int
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.tzinfo.utcoffset(None) is not None  # JSON keeps an offset, but not a zone's rules
    if isinstance(value, dict):
        items = {key: (key, part) for key, part in restored.items()}
        return all(_has_same_types(each, items.get(each[0])) for each in value.items())
    if isinstance(value, BaseModel) or is_dataclass(value):
        own = getattr(value, "__dict__", {})
        others = getattr(restored, "__dict__", {})
        return all(_has_same_types(own[name], others[name]) for name in own.keys() & others.keys())
    return not isinstance(value, list | tuple) or all(map(_has_same_types, value, restored))
