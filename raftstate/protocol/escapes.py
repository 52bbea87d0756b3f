"""Writes keys and prefixes as text that can be read back: `\\xNN` is any byte, and `\\\\` a backslash."""

from __future__ import annotations

import re

from raftstate.errors import InvalidArgumentError

_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|\\)")
_PLAIN = frozenset(range(0x20, 0x7F)) - {0x5C}


def escaped(raw: bytes) -> str:
    """Return bytes as printable text."""
    text = raw.decode(errors="replace")
    if text.isprintable() and text.encode() == raw:
        return text.replace("\\", r"\\")
    return "".join(chr(byte) if byte in _PLAIN else f"\\x{byte:02x}" for byte in raw)


def ends_within_name(prefix: bytes) -> bool:
    """Return whether a right's prefix looks like a whole name, though it covers longer ones, too.

    The prefixes of the models are exempt: `\\x07workflow` is meant to cover all rows of workflows.
    """
    return prefix.decode(errors="replace")[-1:].isalnum() and not prefix.startswith(b"\x07")


def unescaped(text: str, field: str) -> bytes:
    """Return the bytes that a text stands for. Raises `InvalidArgumentError` about `field`."""
    raw = text.encode("utf-8", "surrogateescape")
    if b"\\" in _ESCAPE.sub(b"", raw):
        raise InvalidArgumentError(
            rf"a backslash in a prefix or key is written \\, and any byte \xNN; got {text!r:.80}", field=field
        )
    return _ESCAPE.sub(lambda found: bytes([int(found[1], 16)]) if found[1] else b"\\", raw)
