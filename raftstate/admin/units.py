"""Writes sizes and durations for commands and pages."""

from __future__ import annotations

from raftstate.admin.plural import counted


def size_text(size_bytes: int) -> str:
    """Return a size in the unit that suits it."""
    for unit, factor in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size_bytes >= factor:
            return f"{size_bytes / factor:,.1f} {unit}"
    return counted(size_bytes, "byte")


def duration_text(seconds: float) -> str:
    """Return a duration in the unit that suits it."""
    for unit, factor in (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)):
        if seconds >= (1 if unit == "s" else 2) * factor:
            count = seconds / factor
            return f"{round(count, 1):g} {unit}" if count < 10 else f"{count:,.0f} {unit}"
    return f"{seconds * 1_000:,.0f} ms"
