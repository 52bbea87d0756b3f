"""Puts a model's message together from the chunks of its stream.

Chunks are read by their fields, as objects or as dicts, so no provider's package is imported.
"""

from __future__ import annotations

import json
from typing import Any

from raftstate.errors import InvalidArgumentError

_ANTHROPIC_OTHERS = frozenset(
    {"message_start", "message_delta", "message_stop", "content_block_stop", "ping"}
    | {"text", "input_json", "thinking", "signature", "citation"}  # the SDK's own repeat what deltas said
)
_LANGCHAIN_ANSWERS = frozenset({"AIMessageChunk", "ai"})


def _get(chunk: Any, *path: str) -> Any:
    for field in path:
        chunk = chunk.get(field) if isinstance(chunk, dict) else getattr(chunk, field, None)
    return chunk


class Streamed:
    """The message of one stream."""

    def __init__(self) -> None:
        self._calls: list[dict[str, str]] = []
        """Tool calls, for OpenAI's form."""
        self._last_calls: dict[int | None, dict[str, str]] = {}
        """The last of them for each index. Some providers give all calls the same index, or none."""
        self._blocks: dict[int, dict[str, Any]] = {}
        """Anthropic's content blocks by their index."""
        self._inputs: dict[int, str] = {}

    def add(self, chunk: Any) -> str:
        """Take the next chunk, and return the text that it adds. Raises InvalidArgumentError."""
        if chunk is None or isinstance(chunk, str):
            return chunk or ""
        if isinstance(chunk, tuple) and len(chunk) == 2 and _get(chunk[0], "content") is not None:
            return _langchain_text(chunk[0])  # of LangGraph, which runs the tools itself
        kind = _get(chunk, "type")
        kind = kind if isinstance(kind, str) else ""
        if kind == "messages":
            return self.add(_get(chunk, "data"))
        if isinstance(_get(chunk, "choices"), list):
            return self._of_completion(chunk)
        if kind.startswith("response."):
            return self._of_response(kind, chunk)
        if kind in ("content_block_start", "content_block_delta"):
            return self._of_anthropic(chunk)
        if kind in _ANTHROPIC_OTHERS:
            return ""
        if kind in _LANGCHAIN_ANSWERS:
            return self._of_langchain(chunk)
        raise InvalidArgumentError(
            "a part must be a str, or a chunk of a stream of OpenAI, Anthropic, LangChain or LangGraph"
            f' (stream_mode="messages"); got {chunk!r:.200}',
            field="part",
        )

    def content(self, text: str) -> dict[str, Any]:
        """Return the whole message, in the form that its provider takes back. `text`: all of its text."""
        if any(block["type"] != "text" for block in self._blocks.values()):
            return {"role": "assistant", "content": [self._block(index) for index in sorted(self._blocks)]}
        if not self._calls:
            return {"role": "assistant", "content": text}
        calls = [
            {
                "id": call["id"],
                "type": "function",
                "function": {"name": call["name"], "arguments": call["args"] or "{}"},
            }
            for call in self._calls
        ]
        return {"role": "assistant", "content": text or None, "tool_calls": calls}

    def _call(self, index: int | None, id: str | None, name: str | None, arguments: str | None) -> None:
        call = self._last_calls.get(index)
        if call is None or (index is None and name) or (id and name and call["id"] not in ("", id)):
            call = self._last_calls[index] = {"id": "", "name": "", "args": ""}
            self._calls.append(call)
        call["id"], call["name"] = id or call["id"], name or call["name"]
        call["args"] += arguments or ""

    def _of_langchain(self, chunk: Any) -> str:
        if pieces := _get(chunk, "tool_call_chunks"):
            for call in pieces:
                self._call(_get(call, "index"), _get(call, "id"), _get(call, "name"), _get(call, "args"))
        else:  # a model that can't stream sends one whole message
            for call in _get(chunk, "tool_calls") or ():
                self._call(None, _get(call, "id"), _get(call, "name"), json.dumps(_get(call, "args")))
        return _langchain_text(chunk)

    def _of_completion(self, chunk: Any) -> str:
        for choice in _get(chunk, "choices"):
            if not _get(choice, "index"):
                delta = _get(choice, "delta")
                if delta is None and _get(choice, "message") is not None:
                    raise InvalidArgumentError(
                        "this is a whole completion; ask with stream=True", field="part"
                    )
                for call in _get(delta, "tool_calls") or ():
                    name, arguments = _get(call, "function", "name"), _get(call, "function", "arguments")
                    self._call(_get(call, "index"), _get(call, "id"), name, arguments)
                return _get(delta, "content") or _get(delta, "refusal") or ""
        return ""

    def _of_response(self, kind: str, event: Any) -> str:
        if kind == "response.failed":
            why = _get(event, "response", "error", "message")
            raise InvalidArgumentError(f"the stream says that the model has failed: {why}", field="part")
        item = _get(event, "item")
        if kind == "response.output_item.done" and _get(item, "type") == "function_call":
            self._call(None, _get(item, "call_id"), _get(item, "name"), _get(item, "arguments"))
        return (
            _get(event, "delta") if kind in ("response.output_text.delta", "response.refusal.delta") else ""
        )

    def _of_anthropic(self, event: Any) -> str:
        index, begun, delta = (_get(event, field) for field in ("index", "content_block", "delta"))
        if begun is not None:
            fields = begun if isinstance(begun, dict) else begun.model_dump(mode="json", exclude_none=True)
            self._blocks[index] = dict(fields)
            return fields.get("text") or ""
        block = self._blocks.setdefault(index, {"type": "text"})
        if (more := _get(delta, "partial_json")) is not None:
            self._inputs[index] = self._inputs.get(index, "") + more
        for field in ("text", "thinking", "signature"):
            if (more := _get(delta, field)) is not None:
                block[field] = block.get(field, "") + more
        return _get(delta, "text") or ""

    def _block(self, index: int) -> dict[str, Any]:
        if not self._inputs.get(index):
            return self._blocks[index]
        try:
            return {**self._blocks[index], "input": json.loads(self._inputs[index])}
        except ValueError:
            raise InvalidArgumentError("the stream has ended within the input of a tool call") from None


def _langchain_text(message: Any) -> str:
    """Return the text of a model's message. Results of tools have none."""
    if _get(message, "type") not in _LANGCHAIN_ANSWERS:
        return ""
    content = _get(message, "content")
    if isinstance(content, str):
        return content
    texts = (block for block in content if isinstance(block, str) or _get(block, "type") == "text")
    return "".join(block if isinstance(block, str) else _get(block, "text") or "" for block in texts)
