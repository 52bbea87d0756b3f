"""Streams of Anthropic's messages."""

from __future__ import annotations

from typing import Any

from typing_extensions import override

from raftstate.models.base.streams.chunks import (
    Assembler,
    content_of,
    get,
    half_call,
    merge,
    parsed_input,
    plain,
)

EVENTS = frozenset(
    {"message_start", "message_delta", "message_stop"}
    | {"content_block_start", "content_block_delta", "content_block_stop"}
    | {"text", "input_json", "thinking", "signature", "citation"}  # the SDK's events repeat the deltas
)


class Blocks(Assembler):
    """The content blocks of a message."""

    def __init__(self) -> None:
        self._blocks: list[dict[str, Any]] = []
        self._by_index: dict[Any, dict[str, Any]] = {}
        self._is_cut = False

    @override
    def add(self, kind: str, chunk: Any) -> str:
        if kind == "message_start":
            self.is_open = True
            self._by_index = {}
            blocks = get(chunk, "message", "content") or ()
            return "".join(self._begin_block(index, block) for index, block in enumerate(blocks))
        if kind == "content_block_start":
            return self._begin_block(get(chunk, "index"), get(chunk, "content_block"))
        if kind == "content_block_delta":
            return self._apply_delta(get(chunk, "index"), plain(get(chunk, "delta")))
        if kind == "message_delta" and (reason := get(chunk, "delta", "stop_reason")):
            self.is_open = False
            self._is_cut = reason in ("max_tokens", "model_context_window_exceeded", "refusal")
        elif kind == "message_stop":
            self.is_open = False
        return ""

    def _begin_block(self, index: Any, start: Any) -> str:
        block = {field: value for field, value in plain(start).items() if value is not None}
        self._by_index[index] = block
        self._blocks.append(block)
        return block.get("text") or ""

    def _apply_delta(self, index: Any, delta: dict[str, Any]) -> str:
        if index not in self._by_index:
            self._begin_block(index, {"type": "text"})
        block = self._by_index[index]
        delta.pop("type", None)
        if (citation := delta.pop("citation", None)) is not None:
            block.setdefault("citations", []).append(citation)
        merge(block, delta)
        return delta.get("text") or ""

    @override
    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        last = self._blocks[-1] if self._blocks else {}
        if self._is_cut and last.get("input") == {} and not last.get("partial_json"):
            raise half_call()
        return content_of([*map(with_input, self._blocks)], before, after)


def with_input(block: dict[str, Any]) -> dict[str, Any]:
    """Return a block with the input that its deltas have brought. Raises InvalidArgumentError."""
    whole = dict(block)
    if text := whole.pop("partial_json", None):
        whole["input"] = parsed_input(text)
    return whole
