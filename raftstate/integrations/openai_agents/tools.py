"""Calls a function tool within a step, and gives the SDK its stored output."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy, deepcopy
from functools import partial
from types import FunctionType, MethodType
from typing import Any, get_type_hints

from agents import ItemHelpers, Usage, UserError
from agents import tool as sdk_tools
from agents.usage import deserialize_usage, serialize_usage
from pydantic import PydanticUserError, TypeAdapter
from pydantic_core import to_json

from raftstate._util.private_names import PrivateNames, require
from raftstate.models.queue.timeline.dialogue import ToolResult

_OUTPUT_SCHEMAS = PrivateNames(
    "openai-agents",
    "agents.tool",
    "_invoke_function_tool_with_metadata _DEFAULT_FAILURE_HANDLED_ATTR",
    words="_output_type_adapter is_sdk_generated_error",
)
"""Only a tool with an output schema needs these: its type, and whether an output is the text of an error."""
_COUNTS = "requests", "input_tokens", "output_tokens", "total_tokens"


class InvokerProxy:
    """Stands for a tool's `on_invoke_tool`, and lets `call` take its calls.

    It has the class and the methods of the real one. The SDK needs them to see whether a `needs_approval`
    function would judge other arguments than the tool gets. Then it asks a person.
    """

    def __init__(self, invoker: Any, call: Callable[[Any, str], Awaitable[Any]]) -> None:
        self._invoker = invoker
        self._call = call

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


class _ErrorText(str):
    """The SDK's own text about an error or a timeout. It need not fit the tool's output schema."""


class _DumpedText(str):
    """The JSON that a tool's `output_type` has made. That type may not be able to read it."""


class _OutputTypeProxy:
    """Stands for the `TypeAdapter` of a tool's `output_type`, and lets a `_DumpedText` pass unchanged."""

    def __init__(self, adapter: Any) -> None:
        self._adapter = adapter
        self.validate_python = adapter.validate_python

    def validate_json(self, text: str) -> Any:
        return text if isinstance(text, _DumpedText) else self._adapter.validate_json(text)

    def dump_python(self, value: Any, **options: Any) -> Any:
        if isinstance(value, _DumpedText):
            return json.loads(value)
        return self._adapter.dump_python(value, **options)


def copy_of(tool: Any, call: Callable[[Any, str], Awaitable[Any]]) -> Any:
    """Return a copy of a tool whose calls go to `call`."""
    own = copy(tool)
    adapter = _output_type_of(tool)
    # The timeout applies within the step, so that its outcome is stored.
    own.on_invoke_tool = InvokerProxy(tool.on_invoke_tool, call)
    own.timeout_seconds = None
    if adapter is not None:
        own._output_type_adapter = _OutputTypeProxy(adapter)
    return own


def _output_type_of(tool: Any) -> Any:
    """Return the `TypeAdapter` of a tool's `output_type`, or None."""
    if tool.output_json_schema is None:
        return None
    require(_OUTPUT_SCHEMAS)
    return tool._output_type_adapter


async def invoke(tool: Any, ctx: Any, arguments: str, **changes: Any) -> Any:
    """Call a tool, with its timeout and its handler of errors. `changes`: to its context."""
    own = copy(ctx)
    vars(own).update(changes)
    given = {"function_tool": tool, "context": own, "arguments": arguments}
    if tool.output_json_schema is None:
        return await sdk_tools.invoke_function_tool(**given)
    result = await sdk_tools._invoke_function_tool_with_metadata(**given)
    return _ErrorText(result.output) if result.is_sdk_generated_error else result.output


async def call_and_keep(tool: Any, ctx: Any, arguments: str, config: Any) -> tuple[Any, ToolResult]:
    """Call a tool. Return its output, and the result to store, with the usage that it has added."""
    usage = deepcopy(ctx.usage)  # parallel tools share the original, so none could tell its own part
    before = copy(usage)
    known = len(usage.request_usage_entries)
    output = await invoke(tool, ctx, arguments, usage=usage, run_config=config)
    counts = {name: getattr(usage, name) - getattr(before, name) for name in _COUNTS}
    added = Usage(request_usage_entries=usage.request_usage_entries[known:], **counts)
    return output, result_of(tool, ctx, output, added)


def result_of(tool: Any, ctx: Any, output: Any, usage: Any) -> ToolResult:
    """Return the result to store.

    - usage: what the tool has added.
    - sent: the output as the model gets it from a tool without an `output_type`.
    - typed: the same with the tool's `output_type`, if it has one.
    - json: the output as JSON, if it is no text.
    - is_error: whether it is an `_ErrorText`.
    """
    kept = {"usage": serialize_usage(usage)}
    if isinstance(output, _ErrorText):
        return ToolResult(text=str(output), native=json.dumps(kept | {"sent": output, "is_error": True}))
    sent = _as_sent(tool, ctx, output)
    kept["sent"] = sent
    if (adapter := _output_type_of(tool)) is not None:
        sent = _as_sent(tool, ctx, output, adapter)
        kept["typed"] = sent
    with suppress(ValueError):  # then the text must do
        if isinstance(sent, str) and not isinstance(output, str):
            kept["json"] = to_json(output).decode()
    return ToolResult(text=sent if isinstance(sent, str) else json.dumps(sent), native=json.dumps(kept))


def output_of(tool: Any, ctx: Any, result: ToolResult) -> Any:
    """Return a stored output. It is an object only if that gives the model the same text as the original."""
    kept = json.loads(result.native)
    _add_usage(ctx.usage, deserialize_usage(kept["usage"]))
    sent = kept["sent"]
    adapter = _output_type_of(tool)
    if kept.get("is_error"):
        setattr(ctx, sdk_tools._DEFAULT_FAILURE_HANDLED_ATTR, True)
    if "typed" in kept and adapter is not None:
        with suppress(ValueError, UserError):
            output = adapter.validate_json(kept.get("json", sent))
            if _as_sent(tool, ctx, output, adapter) == kept["typed"]:
                return output
        return _DumpedText(kept["typed"])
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


def _add_usage(usage: Any, added: Any) -> None:
    """Add a tool's requests. Its totals may be higher than their sum, or stored without any."""
    totals = {name: getattr(usage, name) + getattr(added, name) for name in _COUNTS}
    for each in added.request_usage_entries:
        usage.add(Usage(requests=1, **vars(each)))
    for name, total in totals.items():
        setattr(usage, name, max(total, getattr(usage, name)))


def _as_sent(tool: Any, ctx: Any, output: Any, adapter: Any = None) -> Any:
    return ItemHelpers.tool_call_output_item(
        ctx.tool_call, output, output_json_schema=tool.output_json_schema, output_type_adapter=adapter
    )["output"]
