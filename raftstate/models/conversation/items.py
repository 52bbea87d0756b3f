"""Makes the input of OpenAI's Responses API, which is a list of items.

A conversation may hold both items and messages of chat completions, because a streamed answer is stored as
such a message. The API refuses a call without an output, an output without a call, and reasoning without the
item that it led to.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raftstate.models.base.streams.responses import ITEMS
from raftstate.models.conversation.formats import field_of
from raftstate.models.conversation.tool_calls import (
    LEFT_OUT,
    NO_RESULT,
    blocks_in,
    valid_arguments,
    without_empty,
)

_PARTS = ("input_text", "input_image", "input_file", "output_text")
_OTHER_API_PARTS = ("image_url", "file", "image", "document", "tool_use", "tool_result", "thinking")
_NEVER_NULL = ("id", "status", "content", "encrypted_content")
"""The SDK's objects have None for these, and the API refuses that."""
_INTERRUPTED: dict[str, dict[str, Any] | None] = {
    "function_call": {"output": NO_RESULT},
    "custom_tool_call": {"output": NO_RESULT},
    "apply_patch_call": {"status": "failed", "output": NO_RESULT},
    "shell_call": {"output": [{"stdout": "", "stderr": NO_RESULT, "outcome": {"type": "timeout"}}]},
    "computer_call": None,
    "local_shell_call": None,
    "tool_search_call": None,
}
"""The calls that a program must answer, and the output for one that it has not; None: leave the call out."""


def are_items(messages: list[Any]) -> bool:
    """Return whether these messages are meant for the Responses API. The program's messages decide."""
    if any(_is_item(each) or any(blocks_in(each, kind) for kind in _PARTS) for each in messages):
        return True
    return any(field_of(each, ITEMS) for each in messages) and not any(
        field_of(each, "role") == "tool" or any(blocks_in(each, kind) for kind in _OTHER_API_PARTS)
        for each in messages
    )


def without_items(message: Any) -> Any:
    """Return a message for another API."""
    if not field_of(message, ITEMS):
        return message
    return {field: value for field, value in message.items() if field != ITEMS}


def is_from_model(item: Any) -> bool:
    """Return whether a model has written an item or a message."""
    return field_of(item, "role") == "assistant" or (
        _is_item(item) and "role" not in item and _answered_by(item) is None
    )


def waits_for_program(message: Any) -> bool:
    """Return whether a streamed answer ends with a call, or with a request for an approval."""
    items = field_of(message, ITEMS)
    last = items[-1] if isinstance(items, list) and items else None
    return field_of(last, "type") in (*_INTERRUPTED, "mcp_approval_request")


class _Turn(NamedTuple):
    """Items that belong together, and the outputs that must follow them."""

    items: list[Any]
    outputs: list[Any]


def as_input(messages: list[Any]) -> list[Any]:
    """Return messages as items, with exactly one output for each call, and no other outputs."""
    turns: list[_Turn] = []
    open_calls: dict[str, tuple[Any, _Turn]] = {}
    unanswered: list[tuple[Any, _Turn]] = []
    is_same_turn = False
    for message in messages:
        items = _items_of(message)
        for item in items:
            id = _answered_by(item)
            if id is not None:
                if id in open_calls:
                    _, turn = open_calls.pop(id)
                    if field_of(message, ITEMS):  # the provider has run the tool
                        turns[-1].items.append(item)
                    else:
                        turn.outputs.append(item)
                        is_same_turn = False
                continue
            if not (is_same_turn and is_from_model(item)):
                turns.append(_Turn([], []))
            turns[-1].items.append(item)
            is_same_turn = is_from_model(item)
            id = _call_id(item)
            if id is not None and not _has_run(item, items):
                # Any other item with this id may be a result in an unknown format.
                if id in open_calls and item["type"] in tuple(_INTERRUPTED):
                    unanswered.append(open_calls[id])
                open_calls[id] = item, turns[-1]
    for item, turn in [*unanswered, *open_calls.values()]:
        kind = item["type"]
        output = _INTERRUPTED.get(kind)
        if output is not None:
            turn.outputs.append({"type": f"{kind}_output", "call_id": item["call_id"], **output})
        elif kind in _INTERRUPTED:
            turn.items.remove(item)
    for turn in turns:
        while turn.items and field_of(turn.items[-1], "type") == "reasoning":
            turn.items.pop()
    items = [item for turn in turns for item in turn.items + turn.outputs]
    return [{"role": "user", "content": LEFT_OUT}, *items] if items and is_from_model(items[0]) else items


def _is_item(message: Any) -> bool:
    kind = field_of(message, "type")
    if not isinstance(kind, str):
        return False
    if "role" in message:
        return kind == "message" and str(message.get("id", "")).startswith("msg") and "status" in message
    is_reasoning = kind == "reasoning" and "summary" in message
    return (
        is_reasoning or "call_id" in message or kind.endswith(("_call", "_call_output")) or kind[:4] == "mcp_"
    )


def _call_id(item: Any) -> str | None:
    id = field_of(item, "id" if field_of(item, "type") == "mcp_approval_request" else "call_id")
    return id if isinstance(id, str) and "type" in item else None


def _answered_by(item: Any) -> str | None:
    """Return the id of the call whose output an item is; None: it is no output."""
    kind = field_of(item, "type")
    id = None
    if kind == "mcp_approval_response":
        id = item.get("approval_request_id")
    elif isinstance(kind, str) and kind.endswith("_output"):
        id = item.get("call_id") or (item.get("id") if kind == "local_shell_call_output" else None)
    return id if isinstance(id, str) else None


def _has_run(call: dict[str, Any], response: list[Any]) -> bool:
    """Return whether the provider has run a call without showing its output, as xAI does for searches."""
    return (call["type"], field_of(response[-1], "type")) == ("custom_tool_call", "message")


def _items_of(message: Any) -> list[Any]:
    if not isinstance(message, dict) or ("parts" in message and "content" not in message):
        return [message]
    if message.get(ITEMS):
        items = message[ITEMS]
    elif message.get("role") == "tool":
        output = _convert_content(message.get("content") or "")
        items = [{"type": "function_call_output", "call_id": message.get("tool_call_id"), "output": output}]
    elif "role" in message and "type" not in message:
        calls = message.get("tool_calls")
        item = {"role": message["role"], "content": _convert_content(message.get("content") or "")}
        if message["role"] == "assistant" and isinstance(item["content"], list):
            item["content"] = "".join(field_of(part, "text") or "" for part in item["content"])
        if "phase" in message:
            item["phase"] = message["phase"]
        items = [item, *map(_call_item, calls if isinstance(calls, list) else ())]
    else:
        items = [message]
    return [_make_valid(kept) for item in items for kept in without_empty(item)]


def _make_valid(item: dict[str, Any]) -> dict[str, Any]:
    item = {field: value for field, value in item.items() if value is not None or field not in _NEVER_NULL}
    if item.get("type") == "function_call":
        item["arguments"] = valid_arguments(item.get("arguments"))
    return item


def _call_item(call: Any) -> dict[str, Any]:
    if custom := field_of(call, "custom"):
        return {"type": "custom_tool_call", "call_id": call.get("id"), **custom}
    return {"type": "function_call", "call_id": field_of(call, "id"), **(field_of(call, "function") or {})}


def _convert_content(content: Any) -> Any:
    return [*map(_convert_part, content)] if isinstance(content, list) else content


def _convert_part(part: Any) -> Any:
    match part:
        case {"type": "text", "text": text}:
            return {"type": "input_text", "text": text}
        case {"type": "image_url", "image_url": {"url": url} as image}:
            return {"type": "input_image", "image_url": url, "detail": image.get("detail", "auto")}
        case {"type": "file", "file": dict(file)}:
            return {"type": "input_file", **file}
    return part
