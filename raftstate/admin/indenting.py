"""Lays JSON out on several lines, one at a time.

Indentation can make a value a thousand times as large. So a reader who shows only the first lines doesn't pay
for the rest, and one who prints them all never holds them all.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\[\s*+\]|\{\s*+\}|[\[\]{},:]|[^\s"\[\]{},:]++')


def indented_lines(json: str) -> Iterator[str]:
    """Yield the lines of a valid JSON text, with two spaces for each level."""
    depth = 0
    line = ""
    for found in _TOKEN.finditer(json):
        token = found[0]
        if token in ("[", "{", ","):
            yield line + token
            depth += token != ","
            line = "  " * depth
        elif token in ("]", "}"):
            yield line
            depth -= 1
            line = "  " * depth + token
        else:
            line += ": " if token == ":" else token
    yield line
