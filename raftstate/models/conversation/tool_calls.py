"""Repairs lists of messages with incomplete tool calls, so that every model provider accepts them.

A provider refuses the whole list if a tool call has no result, if something stands between the two, or if a
result has no call. All of these happen: a worker dies while a tool runs, a user writes meanwhile, or the call
is too old for the context. Many also refuse an empty answer, which remains if a stream breaks at its start.
Two formats are known; other messages stay unchanged:

    OpenAI's      "tool_calls" of the assistant's message, each answered by a message of the role "tool"
                  (chat completions; items of the Responses API stay as they are)
    Anthropic's   blocks "tool_use" of the assistant, answered by blocks "tool_result" of the user
"""

from __future__ import annotations

from typing import Any, NamedTuple

NO_RESULT = "There is no result: the call was interrupted."
LEFT_OUT = "Earlier messages, if there were any, are left out."


class _Calls:
    """The tool calls of a message. `open`: the ids of calls without a result. `results`: the results so
    far.
    """

    def __init__(self, message: Any) -> None:
        calls = _get(message, "tool_calls")
        self.are_blocks = not isinstance(calls, list) or not calls
        calls = _blocks(message, "tool_use") if self.are_blocks else calls
        self.open = [id for call in calls if isinstance(id := _get(call, "id"), str)]
        self.results: list[Any] = []

    def close(self) -> list[Any]:
        """Return a result for each call."""
        if self.are_blocks:
            failed = {"type": "tool_result", "content": NO_RESULT, "is_error": True}
            return self.results + [{**failed, "tool_use_id": id} for id in self.open]
        return self.results + [{"role": "tool", "tool_call_id": id, "content": NO_RESULT} for id in self.open]


class _Parts(NamedTuple):
    """A message without its tool results, if anything else is in it, and these results with their call
    ids.
    """

    rest: list[Any]
    results: list[tuple[Any, Any]]


def repair(messages: list[Any]) -> list[Any]:
    """Return the messages with exactly one result right after each tool call, and no other results. Empty
    assistant messages are left out.

    If the assistant would speak first, a short user message is added at the beginning, because some providers
    require that.
    """
    parts = [_take_apart(message) for message in messages]
    kept: list[tuple[Any, _Calls]] = []
    waiting: dict[str, _Calls] = {}
    for rest, results in parts:
        for id, result in results:
            if isinstance(id, str) and (calls := waiting.get(id)) and id in calls.open:
                calls.open.remove(id)
                calls.results.append(result)
        for message in filter(_says_something, rest):
            calls = _Calls(message)
            waiting |= dict.fromkeys(calls.open, calls)
            kept.append((message, calls))
    repaired = _put_together(kept)
    if repaired and _get(repaired[0], "role") == "assistant":
        repaired.insert(0, {"role": "user", "content": LEFT_OUT})
    return repaired


def is_instruction(message: Any) -> bool:
    """Return whether a message tells the model how to behave: a system message, or a developer's."""
    return _get(message, "role") in ("system", "developer")


def is_answer(message: Any) -> bool:
    """Return whether a message is a final answer of the assistant, without tool calls."""
    return _get(message, "role") == "assistant" and not _Calls(message).open


def _says_something(message: Any) -> bool:
    if _get(message, "role") != "assistant":
        return True
    return any(value for field, value in message.items() if field not in ("role", "content")) or any(
        _get(block, "type") != "text" or _get(block, "text") for block in _as_blocks(message.get("content"))
    )


def _take_apart(message: Any) -> _Parts:
    if _get(message, "role") == "tool":
        return _Parts([], [(_get(message, "tool_call_id"), message)])
    results = _blocks(message, "tool_result")
    if not results:
        return _Parts([message], [])
    others = [block for block in message["content"] if block not in results]
    rest = [{**message, "content": others}] if others else []
    return _Parts(rest, [(_get(block, "tool_use_id"), block) for block in results])


def _put_together(kept: list[tuple[Any, _Calls]]) -> list[Any]:
    messages: list[Any] = []
    blocks: list[Any] = []
    """Results for the last message's calls. The next user message begins with them."""
    for message, calls in kept:
        if blocks and _get(message, "role") == "user":
            messages[-1] = {**message, "content": blocks + _as_blocks(message.get("content"))}
        else:
            messages.append(message)
        results = calls.close()
        blocks = results if calls.are_blocks else []
        messages += [{"role": "user", "content": blocks}] if blocks else results
    return messages


def _get(message: Any, field: str) -> Any:
    return message.get(field) if isinstance(message, dict) else None


def _blocks(message: Any, kind: str) -> list[Any]:
    content = _get(message, "content")
    return [block for block in content if _get(block, "type") == kind] if isinstance(content, list) else []


def _as_blocks(content: Any) -> list[Any]:
    return content if isinstance(content, list) else [{"type": "text", "text": content}] if content else []
