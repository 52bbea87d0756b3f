"""Repairs lists of messages with incomplete tool calls, so that every model provider accepts them.

A provider refuses the whole list if a tool call has no result, if something comes between the two, or if a
result has no call. All of these happen: a worker dies while a tool runs, a user writes meanwhile, or the call
is too old for the context. Many also refuse an empty answer, which remains if a stream breaks at its start.
Three formats are repaired:

    OpenAI's      "tool_calls" of the assistant's message, each answered by a message of the role "tool"
                  (chat completions; `items` repairs those of the Responses API)
    Anthropic's   blocks "tool_use" of the assistant, answered by blocks "tool_result" of the user
    LangChain's   "tool_calls" of a message of the type "ai", each answered by one of the type "tool"

Other formats often resemble these on one side only. So a call counts as interrupted, and a result as stray,
only if no message of another format may be its other half.
"""

from __future__ import annotations

from typing import Any

from raftstate.models.base.streams.calls import is_json
from raftstate.models.conversation.formats import (
    field_of,
    has_calls,
    has_results,
    ids_in,
    is_repairable,
    role_of,
    user_message,
)

NO_RESULT = "There is no result: the call was interrupted."
LEFT_OUT = "Earlier messages, if there were any, are left out."
_THOUGHTS = ("reasoning", "reasoning_content", "reasoning_details", "thinking", "redacted_thinking")
"""Fields and blocks that are no answer by themselves."""
_LITELLM_FIELDS = ("thinking_blocks", "provider_specific_fields")
_SERVER_CALLS = ("server_tool_use", "mcp_tool_use")
_LANGCHAIN_FAILURE = {"type": "tool", "status": "error"}


class _Calls:
    """The tool calls of a message. `open`: the ids of calls without a result. `results`: the results so
    far.
    """

    def __init__(self, message: Any) -> None:
        self.message = message
        self.is_langchain = field_of(message, "role") is None
        calls = field_of(message, "tool_calls")
        calls = calls if isinstance(calls, list) else []
        self.are_blocks = not calls and not self.is_langchain
        if role_of(message) != "assistant" or not is_repairable(message):
            calls = []
        elif self.are_blocks:
            calls = blocks_in(message, "tool_use")
        self.ids = [call["id"] for call in calls if isinstance(field_of(call, "id"), str)]
        self.open = [*self.ids]
        self.results: list[Any] = []

    def has_unknown_call(self, id: str) -> bool:
        """Return whether the message may make the call with this id in a format that is not repaired."""
        if id in self.ids or role_of(self.message) == "user":
            return False
        return id in ids_in(self.message) or (not self.ids and has_calls(self.message))

    def close(self) -> list[Any]:
        """Return a result for each call."""
        if self.are_blocks:
            failed = {"type": "tool_result", "content": NO_RESULT, "is_error": True}
            return self.results + [{**failed, "tool_use_id": id} for id in self.open]
        form = _LANGCHAIN_FAILURE if self.is_langchain else {"role": "tool"}
        return self.results + [{**form, "tool_call_id": id, "content": NO_RESULT} for id in self.open]


class _Pairing:
    """Takes messages in order, and moves each result to its call. `kept`: the remaining messages."""

    def __init__(self) -> None:
        self.kept: list[_Calls] = []
        self._waiting: dict[str, _Calls] = {}
        self._caller = _Calls(None)
        """The last message that may have made calls."""

    def add(self, message: Any) -> None:
        """Take the next message."""
        id = field_of(message, "tool_call_id")
        if role_of(message) == "tool" and self._take_result(id, message, is_block=False):
            return
        results = blocks_in(message, "tool_result") if field_of(message, "role") == "user" else []
        if results:
            others = [
                block
                for block in message["content"]
                if block not in results
                or not self._take_result(block.get("tool_use_id"), block, is_block=True)
            ]
            if not others:
                return
            message = {**message, "content": others}
        calls = _Calls(message)
        if role_of(message) != "assistant":
            self._note_unknown_results(message)
        if role_of(message) != "user" and not has_results(message):
            self._caller = calls
        self._waiting |= dict.fromkeys(calls.open, calls)
        self.kept.append(calls)

    def _take_result(self, id: Any, result: Any, *, is_block: bool) -> bool:
        """Move a result to its call, or drop it if it has none. Return False if it must stay in its place."""
        if not isinstance(id, str):
            return False
        calls = self._waiting.get(id)
        if calls is None or id not in calls.open:
            return not self._caller.has_unknown_call(id)
        if calls.are_blocks != is_block:
            return False
        calls.open.remove(id)
        calls.results.append(result)
        return True

    def _note_unknown_results(self, message: Any) -> None:
        """Count the calls as answered that a message may answer in a format that is not repaired."""
        ids = [*ids_in(message, ("callid", "useid"))]
        if not ids and (has_results(message) or blocks_in(message, "tool_result")):
            self._caller.open.clear()
        for id in ids:
            if id in self._waiting and id in self._waiting[id].open:
                self._waiting[id].open.remove(id)


def repair(messages: list[Any]) -> list[Any]:
    """Return the messages with exactly one result right after each tool call, and no other results. Empty
    messages and blocks are left out.

    If the assistant would speak first, a short user message is added at the beginning, because some providers
    require that.
    """
    pairing = _Pairing()
    for message in _with_whole_server_calls(messages):
        for kept in without_empty(message):
            pairing.add(_with_valid_calls(kept))
    repaired = _join_results(pairing.kept)
    if repaired and role_of(repaired[0]) == "assistant":
        repaired.insert(0, user_message(LEFT_OUT, like=repaired[0]))
    return repaired


def _with_whole_server_calls(messages: list[Any]) -> list[Any]:
    """For tools that Anthropic runs itself, drop calls without a result, and results without a call.

    A result may come in a later message of the same turn, so the last turn keeps its open calls.
    """
    calls: set[str] = set()
    results: set[str] = set()
    last_turn: set[str] = set()
    for message in messages:
        if role_of(message) == "user" and not blocks_in(message, "tool_result"):
            last_turn = set()
        for block in _as_blocks(field_of(message, "content")):
            id = _server_call_of(block)
            if id is not None:
                (calls if block["type"] in _SERVER_CALLS else results).add(id)
                last_turn.add(id)
    halves = (calls - results - last_turn) | (results - calls)

    def without_halves(message: Any) -> Any:
        blocks = field_of(message, "content")
        if not halves or not isinstance(blocks, list):
            return message
        return {**message, "content": [block for block in blocks if _server_call_of(block) not in halves]}

    return [*map(without_halves, messages)]


def _server_call_of(block: Any) -> str | None:
    """Return the id of the provider's own call that a block makes or answers; None: it does neither."""
    kind = field_of(block, "type")
    id = None
    if kind in _SERVER_CALLS:
        id = block.get("id")
    elif isinstance(kind, str) and kind.endswith("_tool_result"):
        id = block.get("tool_use_id")
    return id if isinstance(id, str) else None


def is_instruction(message: Any) -> bool:
    """Return whether a message tells the model how to behave: a system message, or a developer's."""
    return role_of(message) in ("system", "developer")


def is_answer(message: Any) -> bool:
    """Return whether a message is a final answer of the assistant, without tool calls."""
    return role_of(message) == "assistant" and not has_calls(message)


def without_empty(message: Any) -> list[Any]:
    """Return a list with the message without its empty blocks; an empty list if it then says nothing."""
    role = field_of(message, "role")
    if role is None or (role == "tool" and "tool_call_id" not in message):
        return [message]
    message = _without_empty_blocks(message)
    content = message.get("content")
    if role == "tool":
        return [message if content or "content" not in message else {**message, "content": ""}]
    is_blank = content == [] or (isinstance(content, str) and not content.strip())
    if role != "assistant":
        return [] if is_blank and message.keys() <= {"role", "content", "type", "name"} else [message]
    has_other_fields = any(
        value
        for field, value in message.items()
        if field
        not in ("role", "content", "type", "id", "status", "name", "phase", *_THOUGHTS, *_LITELLM_FIELDS)
    )
    if not is_blank and any(field_of(block, "type") not in _THOUGHTS for block in _as_blocks(content)):
        return [message]
    if not has_other_fields:
        return []
    return [{**message, "content": None} if content == [] else message]


def _without_empty_blocks(holder: dict[str, Any]) -> dict[str, Any]:
    content = holder.get("content")
    if not isinstance(content, list):
        return holder
    kept = [
        _without_empty_blocks(block) if field_of(block, "type") == "tool_result" else block
        for block in content
        if field_of(block, "type") not in ("text", "input_text", "output_text")
        or str(block.get("text") or "").strip()
        or block.get("extras")  # LangChain has Gemini's signature there
        or ("text" not in block and len(block) > 1)  # another format, with its text in another field
    ]
    return {**holder, "content": kept}


def valid_arguments(arguments: Any) -> Any:
    """Return the arguments of a call, or "{}" if they are no JSON. Strict providers would refuse each later
    request.
    """
    if isinstance(arguments, str) and not is_json(arguments):
        return "{}"
    return arguments


def _with_valid_calls(message: Any) -> Any:
    if field_of(message, "role") != "assistant":
        return message
    message = dict(message)
    calls = message.get("tool_calls", ())
    if calls is None or calls == []:
        del message["tool_calls"]
    elif isinstance(calls, list):
        message["tool_calls"] = [*map(_valid_call, calls)]
    if (audio_id := field_of(message.get("audio"), "id")) is not None:  # the provider has kept the audio
        message["audio"] = {"id": audio_id}
    return message


def _valid_call(call: Any) -> Any:
    function = field_of(call, "function")
    if field_of(function, "arguments") is None:
        return call
    return {**call, "function": {**function, "arguments": valid_arguments(function["arguments"])}}


def _join_results(kept: list[_Calls]) -> list[Any]:
    messages: list[Any] = []
    blocks: list[Any] = []
    """Results for the last message's calls. The next user message begins with them."""
    for calls in kept:
        message = calls.message
        if blocks and field_of(message, "role") == "user":
            messages[-1] = {**message, "content": blocks + _as_blocks(message.get("content"))}
        else:
            messages.append(message)
        results = calls.close()
        blocks = results if calls.are_blocks else []
        messages += [{"role": "user", "content": blocks}] if blocks else results
    return messages


def blocks_in(message: Any, kind: str) -> list[Any]:
    """Return a message's blocks of one type."""
    content = field_of(message, "content")
    blocks = content if isinstance(content, list) else []
    return [block for block in blocks if field_of(block, "type") == kind]


def _as_blocks(content: Any) -> list[Any]:
    if isinstance(content, list):
        return content
    return [{"type": "text", "text": content}] if content else []
