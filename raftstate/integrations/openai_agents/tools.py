"""Calls a function tool within a step, and gives the SDK its stored output."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy, deepcopy
from functools import partial
from types import FunctionType, MethodType
from typing import Any, get_type_hints

from agents import ItemHelpers, Usage
from agents.tool import invoke_function_tool
from agents.usage import deserialize_usage, serialize_usage
from pydantic import PydanticUserError, TypeAdapter
from pydantic_core import to_json

from raftstate.models.queue.timeline.dialogue import ToolResult


class InvokerProxy:
    """Stands for a tool's `on_invoke_tool`, and lets `call` take its calls.

    It has the class and the methods of the real one. The SDK needs them to see whether a `needs_approval`
    function would judge other arguments than the tool gets. Then it asks a person.
    """

    def __init__(self, invoker: Any, call: Callable[[Any, str], Awaitable[Any]]) -> None:
        self._invoker, self._call = invoker, call

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # If we passed for a function, a method or a partial, `inspect` would look for its special attributes.
        is_plain = isinstance(self._invoker, FunctionType | MethodType | partial)
        return InvokerProxy if is_plain else type(self._invoker)

    def __getattr__(self, name: str) -> Any:
        # With the special names, a copy of the tool would get the real invoker back.
        return getattr(None if name.startswith("__") else self._invoker, name)

    async def __call__(self, ctx: Any, arguments: str) -> Any:
        """Return the tool's output."""
        return await self._call(ctx, arguments)


async def invoke(tool: Any, ctx: Any, arguments: str, **changes: Any) -> Any:
    """Call a tool, with its timeout and its handler of errors. `changes`: to its context."""
    own = copy(ctx)
    vars(own).update(changes)
    return await invoke_function_tool(function_tool=tool, context=own, arguments=arguments)


async def call_and_keep(tool: Any, ctx: Any, arguments: str, config: Any) -> tuple[Any, ToolResult]:
    """Call a tool. Return its output, and the result to store, with the usage of agents that it runs."""
    usage = deepcopy(ctx.usage)  # parallel tools share the original, so none could tell its own part
    known = len(usage.request_usage_entries)
    output = await invoke(tool, ctx, arguments, usage=usage, run_config=config)
    return output, result_of(tool, ctx, output, usage.request_usage_entries[known:])


def result_of(tool: Any, ctx: Any, output: Any, requests: list[Any]) -> ToolResult:
    """Return the result to store: the output as the model gets it, and as JSON if it is no text."""
    sent = _as_sent(tool, ctx, output)
    kept = {"sent": sent, "usage": serialize_usage(Usage(request_usage_entries=requests))}
    with suppress(ValueError):  # then the text must do
        if isinstance(sent, str) and not isinstance(output, str):
            kept["json"] = to_json(output).decode()
    return ToolResult(text=sent if isinstance(sent, str) else json.dumps(sent), native=json.dumps(kept))


def output_of(tool: Any, ctx: Any, result: ToolResult) -> Any:
    """Return a stored output. It is an object only if that gives the model the same text as the original."""
    kept = json.loads(result.native)
    for each in deserialize_usage(kept["usage"]).request_usage_entries:
        ctx.usage.add(Usage(requests=1, **vars(each)))
    sent = kept["sent"]
    if not isinstance(sent, str):
        return [part | {"type": part["type"].removeprefix("input_")} for part in sent]
    if "json" not in kept:
        return sent
    kinds = [ctx.agent.output_type, Any]
    with suppress(AttributeError, KeyError, NameError, TypeError):  # it has no function, or no annotation
        kinds.insert(0, get_type_hints(tool.__wrapped__)["return"])
    for kind in kinds:
        with suppress(ValueError, PydanticUserError):
            output = TypeAdapter(kind).validate_json(kept["json"])
            if _as_sent(tool, ctx, output) == sent:
                return output
    return sent


def _as_sent(tool: Any, ctx: Any, output: Any) -> Any:
    schema = tool.output_json_schema
    return ItemHelpers.tool_call_output_item(ctx.tool_call, output, output_json_schema=schema)["output"]
