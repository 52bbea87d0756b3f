"""Puts a number and its noun together, for messages and pages."""

from __future__ import annotations


def counted(count: int, noun: str) -> str:
    """Return a number with a noun, such as "1 key" or "2 keys"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
