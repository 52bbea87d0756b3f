"""Streams of OpenAI's chat completions, which most other providers offer, too."""

from __future__ import annotations

import json
from typing import Any

from raftstate.errors import InvalidArgumentError
from raftstate.models.conversation.streams.chunks import (
    Assembler,
    content_of,
    extend,
    get,
    half_call,
    merge,
    parsed_input,
    plain,
    text_block,
)

_OF_THE_CHUNK = ("role", "index", "channel", "token_id", "token_ids")
"""These fields of a delta describe the chunk, not the message."""


class Calls:
    """The tool calls of a message."""

    def __init__(self) -> None:
        self._calls: list[dict[str, Any]] = []
        self._last: dict[int | None, dict[str, Any]] = {}
        """The last call for each index. Some providers give all calls the same index, or none."""

    def add(self, delta: dict[str, Any]) -> None:
        """Take a part of a call."""
        index, id, name = delta.pop("index", None), delta.get("id"), get(delta, "function", "name")
        if isinstance(arguments := get(delta, "function", "arguments"), dict):
            delta["function"]["arguments"] = json.dumps(arguments)
        call = self._last.get(index)
        if call is None or (name and (call["id"] not in ("", id) if id else index is None)):
            call = self._last[index] = {"id": ""}
            self._calls.append(call)
        merge(call, delta)

    def fields(self, text: str, *, has_ended: bool, is_cut: bool = False) -> dict[str, Any]:
        """Return the fields of a message with these calls. Raises InvalidArgumentError.

        `has_ended`: the model has finished its calls, so broken arguments are its own mistake, of which the
        program may tell it. `is_cut`: the model was stopped.
        """
        calls = []
        for call in self._calls:
            if "custom" in call:
                if is_cut:
                    raise half_call()
                calls.append({**call, "type": "custom"})
                continue
            function = {"name": "", "arguments": ""} | call.get("function", {})
            if is_cut and not function["arguments"] and call is self._calls[-1]:
                raise half_call()
            function["arguments"] = function["arguments"] or "{}"
            if is_cut or not has_ended:
                parsed_input(function["arguments"])
            calls.append({"id": "", "type": "", **call} | {"type": "function", "function": function})
        return {"content": text or None, "tool_calls": calls} if calls else {}

    def next_stream(self) -> None:
        """Note that indexes begin again."""
        self._last.clear()


class Completion(Assembler):
    """The first choice of a completion."""

    def __init__(self) -> None:
        self._calls = Calls()
        self._blocks: list[dict[str, Any]] = []
        self._others: dict[str, Any] = {}
        self._reason: str | None = None
        self._id: str | None = None

    def add(self, kind: str, chunk: Any) -> str:
        """See `Assembler.add`."""
        choices = get(chunk, "choices")
        if not choices and get(chunk, "usage"):
            self.is_open = False  # some servers send no reason
        choice = next((plain(each) for each in choices if not get(each, "index")), None)
        if choice is None:
            return ""
        if choice.get("delta") is None and choice.get("message") is not None:
            raise InvalidArgumentError("this is a whole completion; ask with stream=True", field="part")
        delta = choice.get("delta") or {"content": choice.get("text")}
        begins = (delta.get("role") or choice.get("text")) and (get(chunk, "id") or "finish_reason" in choice)
        # Some servers repeat the role in the chunks that follow the end.
        follows_end = self._reason and (get(chunk, "id") == self._id or get(chunk, "usage"))
        if begins and not follows_end:
            self.is_open, self._reason = True, None
        self._id = get(chunk, "id")
        text = self._take(delta)
        if reason := choice.get("finish_reason"):
            self.is_open, self._reason = False, reason
            self._calls.next_stream()
        return text

    def _take(self, delta: dict[str, Any]) -> str:
        for call in delta.pop("tool_calls", None) or ():
            self._calls.add(call)
        content, refusal = delta.pop("content", None), delta.pop("refusal", None)
        parts = content if isinstance(content, list) else [content or refusal or ""]
        blocks = [
            block for part in parts for block in (text_block(part) if isinstance(part, str) else [part])
        ]
        text = "".join(each.get("text") or "" for each in blocks if each.get("type") == "text")
        extend(self._blocks, blocks)
        merge(self._others, {field: value for field, value in delta.items() if field not in _OF_THE_CHUNK})
        return text

    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        """See `Assembler.fields`."""
        is_cut = self._reason in ("length", "content_filter", "model_length")
        calls = self._calls.fields(text, has_ended=self._reason is not None, is_cut=is_cut)
        # DeepSeek wants its reasoning back with a call, even if that is empty.
        others = {
            field: value
            for field, value in self._others.items()
            if value or (calls and field == "reasoning_content")
        }
        return calls | content_of(self._blocks, before, after) | others
