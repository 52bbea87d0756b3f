"""Keeps users' text from controlling a terminal, or from forging a line of the output."""

from __future__ import annotations

import re

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""Terminal control characters except tab and line feed, and the marks that change the direction of text."""


def without_controls(text: str) -> str:
    """Return a text with its control characters escaped. JSON stays valid, and means the same."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def as_line(text: str) -> str:
    """Return a text without controls, and with its line breaks escaped."""
    return without_controls(text).replace("\n", "\\n")


def as_entry(text: str) -> str:
    """Return a text without controls, and with its further lines indented.

    This is for a log's entry or an error's message. A traceback in it stays readable, and none of its lines
    looks like the next entry.
    """
    return without_controls(text).replace("\n", "\n    ")
