"""Assembles a message from a stream of OpenAI's chat completions. Most other providers offer this format.

Each chunk has a list of *choices*, which are alternative answers. Only the one with index 0 is kept. Its
*delta* has the next part of the message: text, fragments of tool calls, or fields of the provider's own.

    {"id": "c1", "choices": [{"delta": {"role": "assistant"}}]}         the opening
    {"id": "c1", "choices": [{"delta": {"content": "Hi"}}]}             any number of parts
    {"id": "c1", "choices": [{"delta": {}, "finish_reason": "stop"}]}   the end
    {"id": "c1", "choices": [], "usage": {...}}                         optional; also counts as the end

A stream that stops before its end has left half an answer, which must not be stored as a whole one. But many
programs pass on only the chunks that have text, so their streams never show an end. `_Phase` tells the two
cases apart.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from typing_extensions import override

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.streams.calls import Calls
from raftstate.models.base.streams.chunks import Assembler, blocks_in, content_of, extend, get, merge, plain

_CHUNK_FIELDS = ("role", "index", "channel", "token_id", "token_ids")
"""These fields of a delta describe the chunk, not the message."""
_CUT_REASONS = ("length", "content_filter", "model_length")
"""With these finish reasons, the provider has stopped the model before it was done."""


class _Phase(Enum):
    """How far the current stream has come."""

    IDLE = auto()
    """No stream has opened yet, or the last one has ended."""
    TEXT_ONLY = auto()
    """A stream has opened, and all its chunks had text. The program may be dropping the others."""
    AWAITING_END = auto()
    """A chunk without text has come, too. So the program drops none, and the end must follow."""


class Completion(Assembler):
    """The first choice of a completion. Several streams in a row add to the same message."""

    def __init__(self) -> None:
        self._phase = _Phase.IDLE
        self._finish_reason: str | None = None
        """Why the last stream has ended; None: it has not ended, or has given no reason."""
        self._last_id: str | None = None
        """The completion's id in the previous chunk."""
        self._calls = Calls()
        self._blocks: list[dict[str, Any]] = []
        self._extras: dict[str, Any] = {}
        """The deltas' other fields, such as `reasoning_content`."""

    @override
    def add(self, kind: str, chunk: Any) -> str:
        choices = get(chunk, "choices")
        if not choices and get(chunk, "usage"):
            self._set_phase(_Phase.IDLE)  # some servers send no finish reason
        choice = _first_choice(choices)
        if choice is None:
            return ""

        delta = _read_delta(choice)
        if _looks_like_opening(chunk, choice, delta) and not self._trails_ended_stream(chunk):
            self._open_stream()
        self._last_id = get(chunk, "id")

        text = self._add_delta(delta)
        if self._phase is _Phase.TEXT_ONLY and not text:
            self._set_phase(_Phase.AWAITING_END)
        if choice.get("finish_reason"):
            self._end_stream(choice["finish_reason"])
        return text

    @override
    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        reason = self._finish_reason
        calls = self._calls.fields(text, has_ended=reason is not None, is_cut=reason in _CUT_REASONS)
        # Empty fields are dropped. But DeepSeek wants its reasoning back with a call, even if it is empty.
        extras = {
            field: value
            for field, value in self._extras.items()
            if value or (calls and field == "reasoning_content")
        }
        return calls | content_of(self._blocks, before, after) | extras

    def _set_phase(self, phase: _Phase) -> None:
        self._phase = phase
        self.is_open = phase is _Phase.AWAITING_END

    def _open_stream(self) -> None:
        self._finish_reason = None
        if self._phase is _Phase.IDLE:  # some servers send the role in every chunk
            self._set_phase(_Phase.TEXT_ONLY)

    def _end_stream(self, finish_reason: str) -> None:
        self._finish_reason = finish_reason
        self._set_phase(_Phase.IDLE)
        self._calls.next_stream()

    def _trails_ended_stream(self, chunk: Any) -> bool:
        """Return whether a chunk belongs to the stream that has ended. Some servers repeat the role there."""
        if self._finish_reason is None:
            return False
        return get(chunk, "id") == self._last_id or bool(get(chunk, "usage"))

    def _add_delta(self, delta: dict[str, Any]) -> str:
        """Add a delta to the message, and return its text."""
        for call in delta.pop("tool_calls", None) or ():
            self._calls.add(call)

        content = delta.pop("content", None)
        refusal = delta.pop("refusal", None)
        if not isinstance(content, list):
            content = content or refusal or ""
        blocks = blocks_in(content)
        text = "".join(block.get("text") or "" for block in blocks if block.get("type") == "text")
        extend(self._blocks, blocks)

        merge(self._extras, {field: value for field, value in delta.items() if field not in _CHUNK_FIELDS})
        return text


def _first_choice(choices: list[Any]) -> Any:
    """Return a copy of the choice with index 0 or no index, as a dict; None: the chunk has no such choice."""
    for choice in choices:
        if not get(choice, "index"):
            return plain(choice)
    return None


def _read_delta(choice: dict[str, Any]) -> dict[str, Any]:
    """Return the delta of a choice. The older API for text completions has `text` in place of a delta."""
    if choice.get("delta") is None and choice.get("message") is not None:
        raise InvalidArgumentError("this is a whole completion; ask with stream=True", field="part")
    return choice.get("delta") or {"content": choice.get("text")}


def _looks_like_opening(chunk: Any, choice: dict[str, Any], delta: dict[str, Any]) -> bool:
    """Return whether a chunk could be the first of a server's stream."""
    # A chunk that a program has made by hand usually has neither field, and no end will follow it.
    is_from_server = bool(get(chunk, "id")) or "finish_reason" in choice
    # Text completions have no role, so any chunk with text may be their first.
    return is_from_server and bool(delta.get("role") or choice.get("text"))
