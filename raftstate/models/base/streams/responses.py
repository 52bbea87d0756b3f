"""Streams of OpenAI's Responses API.

The message has the text and the function calls in the form of chat completions. If the response has more than
these, such as reasoning or the calls of other tools, the message also has all of its items.
"""

from __future__ import annotations

from typing import Any

from raftstate.models.base.streams.calls import Calls
from raftstate.models.base.streams.chunks import Assembler, get, half_call, plain

ITEMS = "response_items"
"""The field of a streamed answer that has the items of its response."""

_ENDS = ("response.completed", "response.incomplete", "response.done")
_PLAIN_CALL_FIELDS = frozenset({"type", "id", "status", "call_id", "name", "arguments"})


class Response(Assembler):
    """The items of a response."""

    def __init__(self) -> None:
        self._items: list[dict[str, Any]] = []
        self._first = 0
        """Where the items of the present stream begin."""
        self._unfinished = 0
        """How many calls have begun, and are not done."""
        self._text = ""
        """The deltas of the present stream."""
        self._has_ended = False

    def add(self, kind: str, chunk: Any) -> str:
        """See `Assembler.add`."""
        if kind in ("response.output_text.delta", "response.refusal.delta"):
            text: str = get(chunk, "delta") or ""
            self._text += text
            return text
        if kind == "response.created":
            self.is_open, self._has_ended = True, False
        elif kind == "response.output_item.added":
            self._unfinished += bool(get(chunk, "item", "call_id"))
        elif kind == "response.output_item.done":
            self._items.append(_item(get(chunk, "item")))
            self._unfinished -= bool(self._unfinished and get(chunk, "item", "call_id"))
        elif kind in _ENDS:
            return self._end(kind, get(chunk, "response", "output") or ())
        return ""

    def _end(self, kind: str, output: Any) -> str:
        """Take what some servers send only with the last event, and return its text."""
        if len(output) > len(self._items) - self._first:
            self._items[self._first :], self._unfinished = map(_item, output), 0
        item_text = "".join(map(_text_of, self._items[self._first :]))
        if self._text and not item_text:
            self._items += _message(self._text)
        unseen_text = "" if self._text else item_text
        self.is_open, self._has_ended = False, kind != "response.incomplete"
        self._first, self._text = len(self._items), ""
        return unseen_text

    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        """See `Assembler.fields`."""
        items = self._items
        is_incomplete = any(each.get("call_id") and each.get("status") == "incomplete" for each in items)
        if self._unfinished or is_incomplete:
            raise half_call()
        calls = Calls()
        for index, item in enumerate(items):
            if item.get("type") == "function_call":
                function = {"name": item.get("name") or "", "arguments": item.get("arguments") or ""}
                calls.add({"index": index, "id": item.get("call_id"), "function": function})
        fields = calls.fields(text, has_ended=self._has_ended)
        if all(_is_plain(each, has_calls=bool(fields)) for each in items):
            return fields
        trailing_text = "" if any(map(_text_of, items[self._first :])) else self._text
        return fields | {ITEMS: _message(before) + items + _message(trailing_text + after)}


def _item(item: Any) -> dict[str, Any]:
    """Return an item without what the SDK has added to it."""
    fields: dict[str, Any] = plain(item)
    fields.pop("parsed_arguments", None)
    for part in _parts(fields):
        part.pop("parsed", None)
    return fields


def _parts(item: dict[str, Any]) -> list[dict[str, Any]]:
    content = item.get("content")
    return content if item.get("type") == "message" and isinstance(content, list) else []


def _text_of(item: dict[str, Any]) -> str:
    return "".join(part.get("text") or part.get("refusal") or "" for part in _parts(item))


def _message(text: str) -> list[dict[str, Any]]:
    return [{"role": "assistant", "content": text}] if text else []


def _is_plain(item: dict[str, Any], *, has_calls: bool) -> bool:
    """Return whether the message's text and function calls already hold everything that is in an item."""
    filled = {field for field, value in item.items() if value}
    match item.get("type", "message"):
        case "function_call":
            return filled <= _PLAIN_CALL_FIELDS
        case "reasoning":
            return filled <= {"type", "id", "status"} and not has_calls
        case "message":
            return item.get("phase") in (None, "final_answer") and all(
                part.get("type") in ("output_text", "refusal") and not part.get("annotations")
                for part in _parts(item)
            )
    return False
