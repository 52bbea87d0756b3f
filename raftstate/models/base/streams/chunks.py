"""Helpers for all providers' streams: reading the fields of chunks, and merging deltas."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from typing import Any

from raftstate.errors import InvalidArgumentError

_LABELS = frozenset({"id", "call_id", "type", "name", "format", "status", "phase", "mime_type", "model"})
"""Fields that each chunk may repeat in full. Other string fields arrive in parts, and are concatenated."""
_GROWING = frozenset({"text", "thinking", "reasoning", "summary", "signature"})
"""An entry of a list that has one of these fields may continue the entry before it."""


class Assembler:
    """Collects the chunks of one provider."""

    is_open = False
    """Whether a stream has begun, and has not ended yet."""

    def add(self, kind: str, chunk: Any) -> str:
        """Take a chunk whose type is `kind`, and return the text that it adds."""
        raise NotImplementedError

    def fields(self, text: str, before: str, after: str) -> dict[str, Any]:
        """Return what the message has beyond its plain `text`. Raises InvalidArgumentError.

        `before` and `after` are the parts of the text that came from no chunk.
        """
        raise NotImplementedError


def get(chunk: Any, *path: str) -> Any:
    """Return a field of a dict or an object; None: it has none."""
    for field in path:
        chunk = chunk.get(field) if isinstance(chunk, dict) else getattr(chunk, field, None)
    return chunk


def plain(value: Any) -> Any:
    """Return a copy of a part of a chunk, as the provider has sent it."""
    if isinstance(value, dict):
        return dict(zip(value, map(plain, value.values()), strict=True))
    if isinstance(value, list | tuple):
        return [*map(plain, value)]
    if hasattr(value, "model_dump"):
        # The SDKs put unknown blocks into the classes of known ones, and Pydantic would warn of that.
        return value.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False)
    return plain(vars(value)) if hasattr(value, "__dict__") and not isinstance(value, str) else value


def well_formed(value: Any) -> Any:
    """Return plain data with UTF-16 surrogate pairs joined, and lone surrogates replaced by U+FFFD."""
    if isinstance(value, dict):
        return dict(zip(value, map(well_formed, value.values()), strict=True))
    if isinstance(value, list):
        return [*map(well_formed, value)]
    if isinstance(value, str) and not value.isascii():
        return value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return value


def merge(whole: dict[str, Any], delta: dict[str, Any]) -> None:
    """Add the fields of a delta to what came before it."""
    for field, addition in delta.items():
        old = whole.get(field)
        if addition is None or (old and addition == ""):
            continue
        if isinstance(old, dict) and isinstance(addition, dict):
            merge(old, addition)
        elif isinstance(old, list) and isinstance(addition, list):
            extend(old, addition)
        elif isinstance(old, str) and isinstance(addition, str) and field not in _LABELS:
            whole[field] = _join_text(field, old, addition)
        else:
            whole[field] = addition


def _join_text(field: str, old: str, addition: str) -> str:
    if "signature" in field and old == addition:
        return old
    if field == "data" and old.endswith("="):  # each audio chunk is base64 with its own padding
        return old[:-4] + b64encode(b64decode(old[-4:]) + b64decode(addition)).decode()
    return old + addition


def extend(entries: list[Any], addition: list[Any]) -> None:
    """Add the entries of a delta to a list."""
    for entry in addition:
        if entries and _continues(entries[-1], entry):
            # LiteLLM repeats all the thoughts of a block with its signature.
            repeats = entry.get("signature") and entry.get("thinking") == entries[-1].get("thinking")
            merge(entries[-1], entry | {"thinking": None} if repeats else entry)
        else:
            entries.append(entry)


def _continues(last: Any, entry: Any) -> bool:
    if not isinstance(last, dict) or not isinstance(entry, dict) or _GROWING.isdisjoint(entry):
        return False
    if last.get("signature") and (entry.get("text") or entry.get("thinking")):
        return False  # a signature ends its block
    is_same = all(last.get(field) == entry.get(field) for field in ("type", "index"))
    return is_same and "type" in entry and len({last.get("id"), entry.get("id")} - {None, ""}) < 2


def text_block(text: str) -> list[dict[str, Any]]:
    """Return a list with the block for a text; without one if the text is empty."""
    return [{"type": "text", "text": text}] if text else []


def blocks_in(content: Any) -> list[dict[str, Any]]:
    """Return a content as a list of blocks. It is a text, a block, or a list of these."""
    parts = content if isinstance(content, list) else [content]
    return [block for part in parts for block in (text_block(part) if isinstance(part, str) else [part])]


def content_of(blocks: list[dict[str, Any]], before: str, after: str) -> dict[str, Any]:
    """Return the field "content" as a list of blocks, or an empty dict if the blocks hold only plain text."""
    kept = []
    is_plain = True
    for block in blocks:
        filled = {field for field, value in block.items() if value}
        is_text = block.get("type") == "text"
        is_plain = is_plain and is_text and filled <= {"type", "text"}
        if not is_text or len(filled) > 1:
            kept.append(block)
    return {} if is_plain else {"content": text_block(before) + kept + text_block(after)}


def parsed_input(text: str) -> Any:
    """Return the input of a tool call. Raises InvalidArgumentError."""
    try:
        return json.loads(text)
    except ValueError:
        raise half_call() from None


def half_call() -> InvalidArgumentError:
    """Return the error for a tool call that is not complete."""
    return InvalidArgumentError(
        "the stream has ended within the input of a tool call, so the answer is cut off. Ask again, and allow"
        " more tokens if the model has reached its limit"
    )
