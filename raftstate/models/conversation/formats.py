"""Recognises messages of the common formats: who speaks, and whether it is a tool call or a result.

That is enough to cut a conversation at a valid place, also in formats that `tool_calls` does not repair.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_LANGCHAIN_ROLES = {
    "human": "user",
    "ai": "assistant",
    "AIMessageChunk": "assistant",
    "system": "system",
    "tool": "tool",
    "function": "function",
}
_CALLS = ("tool_calls", "toolCalls", "function_call", "functionCall", "toolUse", "tool_use", "tool-call")
_RESULTS = ("function_response", "functionResponse", "toolResult", "tool-result", "tool-return")
"""Gemini and Bedrock name a field like this; Vercel's AI SDK and Pydantic AI, a kind of part."""


def field_of(message: Any, field: str) -> Any:
    """Return a field of a message or a block, which may be any plain data; None: it has none."""
    return message.get(field) if isinstance(message, dict) else None


def role_of(message: Any) -> Any:
    """Return a message's role as OpenAI names it; None: it has none."""
    role = field_of(message, "role")
    if role is None and _is_langchain(_unwrap(message)):
        return _LANGCHAIN_ROLES.get(str(message.get("type")))
    return "assistant" if role == "model" and "parts" in message else role


def is_repairable(message: Any) -> bool:
    """Return whether a message has the outer form of OpenAI's, Anthropic's or LangChain's."""
    return field_of(message, "role") is not None or _is_langchain(message)


def has_calls(message: Any) -> bool:
    """Return whether a message calls tools."""
    return any(_is_kind(each, _CALLS) for each in (_unwrap(message), *_parts(message)))


def has_results(message: Any) -> bool:
    """Return whether a message answers the tool calls of an earlier one."""
    if role_of(message) in ("tool", "function", "ipython"):
        return True
    return not has_calls(message) and any(
        _is_kind(part, _RESULTS) or (_is_kind(part, ("retry-prompt",)) and part.get("tool_name"))
        for part in _parts(message)
    )


def ids_in(value: Any, endings: tuple[str, ...] = ("id",)) -> Iterator[str]:
    """Yield the texts of all fields, at any depth, whose names end so in lower case without underscores."""
    if isinstance(value, list):
        for each in value:
            yield from ids_in(each, endings)
    elif isinstance(value, dict):
        for name, each in value.items():
            if isinstance(each, str) and str(name).lower().replace("_", "").endswith(endings):
                yield each
            yield from ids_in(each, endings)


def user_message(text: str, *, like: Any) -> dict[str, Any]:
    """Return a user's message in the format of another message. The default is OpenAI's."""
    match like:
        case {"type": _, "data": {"additional_kwargs": _}}:
            return {"type": "human", "data": {"content": text, "additional_kwargs": {}}}
        case {"kind": "request" | "response", "parts": list()}:  # Pydantic AI
            return {"kind": "request", "parts": [{"part_kind": "user-prompt", "content": text}]}
        case {"role": _, "parts": [{"type": _}, *_]} if "content" not in like:  # Vercel's UI messages
            return {"role": "user", "parts": [{"type": "text", "text": text}]}
        case {"role": _, "parts": list()} if "content" not in like:  # Gemini
            return {"role": "user", "parts": [{"text": text}]}
        case {"role": _, "content": [dict(block), *_]} if "type" not in block:  # Bedrock
            return {"role": "user", "content": [{"text": text}]}
    return {"role": "user", "content": text}


def _is_langchain(message: Any) -> bool:
    match message:
        case {"additional_kwargs": _} | {"type": "tool", "tool_call_id": _, "content": _}:
            return True
    return False


def _unwrap(message: Any) -> Any:
    """Undo LangChain's `message_to_dict`."""
    data = field_of(message, "data")
    return data if _is_langchain(data) else message


def _parts(message: Any) -> list[Any]:
    parts = field_of(message, "parts") or field_of(message, "content")
    return parts if isinstance(parts, list) else []


def _is_kind(part: Any, kinds: tuple[str, ...]) -> bool:
    kind = field_of(part, "type") or field_of(part, "part_kind")
    return kind in kinds or any(field_of(part, each) for each in kinds)
