"""Streams of LangChain's chat models. The message has the form of chat completions, which LangChain reads."""

from __future__ import annotations

import json
from typing import Any

from typing_extensions import override

from raftstate.models.base.streams.anthropic import with_input
from raftstate.models.base.streams.calls import Calls
from raftstate.models.base.streams.chunks import Assembler, blocks_in, content_of, extend, get, merge, plain

ANSWERS = frozenset({"AIMessageChunk", "ai"})
_CALLS = ("tool_use", "function_call", "tool_call", "tool_call_chunk", "tool_calls")
"""Blocks and fields that repeat the tool calls in the provider's own form."""


class LangChain(Assembler):
    """An `AIMessage`."""

    def __init__(self) -> None:
        self._calls = Calls()
        self._call_indexes: set[Any] = set()
        """The indexes of the calls. The input of a provider's own tool comes as a call without a name."""
        self._blocks: list[dict[str, Any]] = []
        self._by_index: dict[Any, dict[str, Any]] = {}
        self._extras: dict[str, Any] = {}
        self._reason: str | None = None

    @override
    def add(self, kind: str, chunk: Any) -> str:
        # A model that can't stream sends one whole message.
        for call in get(chunk, "tool_call_chunks") or get(chunk, "tool_calls") or ():
            index, name, arguments = (get(call, field) for field in ("index", "name", "args"))
            if name or get(call, "id"):
                self._call_indexes.add(index)
            if index in self._call_indexes:
                arguments = arguments if isinstance(arguments, str | None) else json.dumps(arguments)
                function = {"name": name, "arguments": arguments}
                function = {field: value for field, value in function.items() if value}
                self._calls.add({"index": index, "id": get(call, "id"), "function": function})
        for block in blocks_in(plain(get(chunk, "content")) or ""):
            self._add_block(block)
        merge(self._extras, plain(get(chunk, "additional_kwargs")) or {})
        metadata = get(chunk, "response_metadata")
        self._reason = get(metadata, "finish_reason") or get(metadata, "stop_reason") or self._reason
        return text_of(chunk)

    def _add_block(self, block: dict[str, Any]) -> None:
        index = block.pop("index", None)
        known = self._by_index.get(index)
        if index is None:
            extend(self._blocks, [block])
        elif known is not None and block.get("type") in (known.get("type"), "input_json_delta"):
            merge(known, block | {"type": None})
        else:
            self._by_index[index] = block
            self._blocks.append(block)

    @override
    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        is_cut = str(self._reason).lower() in ("length", "max_tokens")
        calls = self._calls.fields(text, has_ended=self._reason is not None, is_cut=is_cut)
        blocks = [with_input(each) for each in self._blocks if each.get("type") not in _CALLS]
        if all(each.get("type") == "text" for each in blocks):  # only reasoning refers to the ids of texts
            blocks = [each | {"id": None} if "id" in each else each for each in blocks]
        others = {field: value for field, value in self._extras.items() if value and field not in _CALLS}
        return others | calls | content_of(blocks, before, after)


def text_of(message: Any) -> str:
    """Return the text of a model's message. Results of tools have none."""
    if get(message, "type") not in ANSWERS:
        return ""
    content = get(message, "content") or ""
    if isinstance(content, str):
        return content
    texts = (block for block in content if isinstance(block, str) or get(block, "type") == "text")
    return "".join(block if isinstance(block, str) else get(block, "text") or "" for block in texts)
