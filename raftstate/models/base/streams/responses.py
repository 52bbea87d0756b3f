"""Assembles a message from the events of OpenAI's Responses API.

A response is a list of *items*: messages, function calls, reasoning, and calls of other tools. Its stream
begins with `response.created`, announces each item (`output_item.added`), sends its text in deltas, and then
sends it whole (`output_item.done`). The last event lists all items again. Compatible servers may leave out
events, and so may the program that passes them on.

The message has the text and the function calls in the form of chat completions. If the response has more than
these, such as reasoning or the calls of other tools, the message also has all of its items.
"""

from __future__ import annotations

from typing import Any

from typing_extensions import override

from raftstate.models.base.streams.calls import Calls
from raftstate.models.base.streams.chunks import Assembler, get, half_call, plain

ITEMS = "response_items"
"""The field of a streamed answer that has the items of its response."""

_ENDS = ("response.completed", "response.incomplete", "response.done")
_PLAIN_CALL_FIELDS = frozenset({"type", "id", "status", "call_id", "name", "arguments"})


class Response(Assembler):
    """Collects the items of one answer. It may span several streams, one after the other.

    The *present* stream is the one whose last event has not come yet.
    """

    def __init__(self) -> None:
        self._items: list[dict[str, Any]] = []
        """The finished items of all streams so far."""
        self._first = 0
        """The index in `_items` of the present stream's first item."""
        self._unfinished = 0
        """How many tool calls were announced, and are not done. A call is an item with a `call_id`."""
        self._text = ""
        """The text deltas of the present stream, joined."""
        self._has_ended = False
        """Whether the last stream has said that the model finished. This is more than `not is_open`, which
        also holds if the model was stopped (`response.incomplete`), or if neither a first nor a last event
        came.
        """

    @override
    def add(self, kind: str, chunk: Any) -> str:
        if kind in ("response.output_text.delta", "response.refusal.delta"):
            text: str = get(chunk, "delta") or ""
            self._text += text
            return text
        if kind == "response.created":
            self.is_open = True
            self._has_ended = False
        elif kind == "response.output_item.added" and get(chunk, "item", "call_id"):
            self._unfinished += 1
        elif kind == "response.output_item.done":
            self._items.append(_item(get(chunk, "item")))
            if self._unfinished > 0 and get(chunk, "item", "call_id"):  # it may not have been announced
                self._unfinished -= 1
        elif kind in _ENDS:
            return self._end(kind, get(chunk, "response", "output") or ())
        return ""

    def _end(self, kind: str, output: Any) -> str:
        """Close the present stream. Return its text if no delta has brought it, and else "".

        `kind` is the type of the stream's last event, and `output` has the items that this event lists.
        """
        # Some servers send items only in the last event. Then its list replaces the stream's items.
        if len(output) > len(self._items) - self._first:
            self._items[self._first :] = map(_item, output)
            self._unfinished = 0
        item_text = "".join(map(_text_of, self._items[self._first :]))
        # Text may come only in deltas. It needs an item, because the items go back to the model.
        if self._text and not item_text:
            self._items += _text_items(self._text)
        # Or text may come only in items. Then the caller has not seen it yet.
        unseen_text = "" if self._text else item_text
        self.is_open = False
        self._has_ended = kind != "response.incomplete"
        self._first = len(self._items)  # another stream may follow
        self._text = ""
        return unseen_text

    @override
    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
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
        if all(_is_plain(each, has_calls="tool_calls" in fields) for each in items):
            return fields
        # If a stream's last event was not passed on, `_end` has not made an item for its deltas.
        text_without_item = "" if any(map(_text_of, items[self._first :])) else self._text
        return fields | {ITEMS: _text_items(before) + items + _text_items(text_without_item + after)}


def _item(item: Any) -> dict[str, Any]:
    """Return an item as a dict, without the parsed values that OpenAI's SDK has added to it."""
    fields: dict[str, Any] = plain(item)
    fields.pop("parsed_arguments", None)
    for part in _parts(fields):
        part.pop("parsed", None)
    return fields


def _parts(item: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the content parts of a message item. Other items have none."""
    content = item.get("content")
    return content if item.get("type") == "message" and isinstance(content, list) else []


def _text_of(item: dict[str, Any]) -> str:
    return "".join(part.get("text") or part.get("refusal") or "" for part in _parts(item))


def _text_items(text: str) -> list[dict[str, Any]]:
    """Return a list with one assistant message for a text, or an empty list if the text is empty."""
    return [{"role": "assistant", "content": text}] if text else []


def _is_plain(item: dict[str, Any], *, has_calls: bool) -> bool:
    """Return whether the message's text and function calls already hold everything that is in an item."""
    filled = {field for field, value in item.items() if value}
    match item.get("type", "message"):
        case "function_call":
            return filled <= _PLAIN_CALL_FIELDS
        case "reasoning":
            # Even an empty one is kept beside calls: the API refuses a call without the reasoning before it.
            return filled <= {"type", "id", "status"} and not has_calls
        case "message":
            return item.get("phase") in (None, "final_answer") and all(
                part.get("type") in ("output_text", "refusal") and not part.get("annotations")
                for part in _parts(item)
            )
    return False
