"""Streams of OpenAI's chat completions, which most other providers offer, too."""

from __future__ import annotations

from typing import Any

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.streams.calls import Calls
from raftstate.models.base.streams.chunks import Assembler, blocks_in, content_of, extend, get, merge, plain

_CHUNK_FIELDS = ("role", "index", "channel", "token_id", "token_ids")
"""These fields of a delta describe the chunk, not the message."""


class Completion(Assembler):
    """The first choice of a completion."""

    def __init__(self) -> None:
        self._calls = Calls()
        self._blocks: list[dict[str, Any]] = []
        self._extras: dict[str, Any] = {}
        self._reason: str | None = None
        self._id: str | None = None
        self._has_begun = False

    def add(self, kind: str, chunk: Any) -> str:
        """See `Assembler.add`."""
        choices = get(chunk, "choices")
        if not choices and get(chunk, "usage"):
            self.is_open = self._has_begun = False  # some servers send no reason
        choice = next((plain(each) for each in choices if not get(each, "index")), None)
        if choice is None:
            return ""
        if choice.get("delta") is None and choice.get("message") is not None:
            raise InvalidArgumentError("this is a whole completion; ask with stream=True", field="part")
        delta = choice.get("delta") or {"content": choice.get("text")}
        has_opening = delta.get("role") or choice.get("text")
        begins = has_opening and (get(chunk, "id") or "finish_reason" in choice)
        # Some servers repeat the role in the chunks that follow the end.
        follows_end = self._reason and (get(chunk, "id") == self._id or get(chunk, "usage"))
        if begins and not follows_end:
            self._has_begun, self._reason = True, None
        self._id = get(chunk, "id")
        text = self._add_delta(delta)
        # A program may write only the chunks that have text. It then passes over the end, too.
        self.is_open = self.is_open or (self._has_begun and not text)
        if reason := choice.get("finish_reason"):
            self.is_open, self._has_begun, self._reason = False, False, reason
            self._calls.next_stream()
        return text

    def _add_delta(self, delta: dict[str, Any]) -> str:
        for call in delta.pop("tool_calls", None) or ():
            self._calls.add(call)
        content, refusal = delta.pop("content", None), delta.pop("refusal", None)
        blocks = blocks_in(content if isinstance(content, list) else content or refusal or "")
        text = "".join(each.get("text") or "" for each in blocks if each.get("type") == "text")
        extend(self._blocks, blocks)
        merge(self._extras, {field: value for field, value in delta.items() if field not in _CHUNK_FIELDS})
        return text

    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        """See `Assembler.fields`."""
        is_cut = self._reason in ("length", "content_filter", "model_length")
        calls = self._calls.fields(text, has_ended=self._reason is not None, is_cut=is_cut)
        # DeepSeek wants its reasoning back with a call, even if that is empty.
        others = {
            field: value
            for field, value in self._extras.items()
            if value or (calls and field == "reasoning_content")
        }
        return calls | content_of(self._blocks, before, after) | others
