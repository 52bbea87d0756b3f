"""Decodes LangGraph's values into plain data, to show them.

LangGraph's own serializer imports the classes that a value names, and calls them. This one runs nothing, so
it is safe for a store that others write to, and needs neither LangGraph nor the graph's code. An object
becomes its fields or its arguments. A value that it can't read becomes a short text in angle brackets.
"""

from __future__ import annotations

from datetime import date
from typing import Any

import msgspec

# Types of MessagePack's extensions. Those below `_NUMPY` hold a module, a class, and its content.
_ONE_ARGUMENT = 0
_NUMPY = 6
_SNAPSHOT = 7
_TRANSCRIPT = 8


class PlainSerializer:
    """Stands in for LangGraph's serializer where values are only read."""

    def loads_typed(self, typed: tuple[str, bytes]) -> Any:
        """Return a stored value as plain data."""
        kind, raw = typed
        if kind == "null":
            return None
        if kind in ("bytes", "bytearray"):
            return raw
        if kind not in ("msgpack", "json"):
            # An encrypting serializer puts "+" and its cipher behind the kind.
            return _placeholder("encrypted by the program" if "+" in kind else kind, raw)
        try:
            return _text_keys(msgspec.json.decode(raw) if kind == "json" else _decode(raw))
        except (ValueError, TypeError, OverflowError, RecursionError, msgspec.DecodeError):
            return _placeholder("not readable", raw)


def _placeholder(why: str, raw: bytes | memoryview) -> str:
    return f"<{why:.40}, {len(raw):,} bytes>"


def _decode(raw: bytes | memoryview) -> Any:
    return msgspec.msgpack.decode(raw, ext_hook=_decode_object)


def _decode_object(code: int, raw: memoryview) -> Any:
    if code >= _NUMPY and code not in (_SNAPSHOT, _TRANSCRIPT):
        return _placeholder("array" if code == _NUMPY else f"extension {code}", raw)
    if code in (_SNAPSHOT, _TRANSCRIPT):
        return _decode(raw)
    module, name, content, *_ = _decode(raw)
    if code == _ONE_ARGUMENT and str(name).startswith("Secret"):
        return "<secret>"  # LangGraph stores Pydantic's SecretStr in clear
    if (module, name) == ("datetime", "date"):
        return date(*content).isoformat()
    return content


def _text_keys(value: Any) -> Any:
    """Return a value with text as the keys of its dicts, which JSON needs."""
    if isinstance(value, dict):
        return dict(zip(map(str, value), map(_text_keys, value.values()), strict=True))
    return [*map(_text_keys, value)] if isinstance(value, list | tuple) else value
