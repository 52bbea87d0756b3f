"""Paragraphs and tables in Markdown, for the generated pages."""

from __future__ import annotations

from collections.abc import Iterable


def prose(text: str) -> str:
    """Return a paragraph on one line."""
    return " ".join(text.split())


def table(headings: Iterable[str], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a table, with each cell on one line."""
    lines = [tuple(headings)]
    lines.append(("---",) * len(lines[0]))
    lines += [tuple(" ".join(cell.split()) for cell in row) for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
