"""The history of one object, in order of time."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec

from raftstate.ui.views.audit_log import Note


class Entry(msgspec.Struct, frozen=True):
    """Something that has happened.

    `kind`: such as "step", "checkpoint", "event", "log" or "note". `title` and `detail` are for people. `id`:
    its name in other calls, if it has one. `data`: what the program has stored with it.
    """

    at: datetime
    kind: str
    title: str
    detail: str = ""
    id: str | None = None
    data: Any = None
    is_bad: bool = False


def timeline(entries: Iterable[Entry], notes: Iterable[Note]) -> list[Entry]:
    """Return entries, which come oldest first, together with notes, the newest first."""
    return sorted([*map(_of_note, notes), *entries], key=lambda entry: entry.at)[::-1]


def _of_note(note: Note) -> Entry:
    outcome = {"done": "", "refused": " (refused)", "unknown": " (outcome unknown)"}[note.outcome]
    return Entry(note.at, "note", f"{note.who} {note.what}{outcome}", note.why)
