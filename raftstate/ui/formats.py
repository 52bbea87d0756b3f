"""Turns values into text for people. All of it is plain text, which the templates escape."""

from __future__ import annotations

import base64
import json
import math
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from difflib import SequenceMatcher
from itertools import groupby, zip_longest
from typing import Any, NamedTuple
from urllib.parse import urlencode
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from raftstate._util.shell import with_commands
from raftstate.admin.follower_lag import lag_text
from raftstate.admin.indenting import indented_lines
from raftstate.admin.plural import counted
from raftstate.admin.units import duration_text, size_text
from raftstate.models import Wait
from raftstate.models.queue.stored.limits import describe_overrides
from raftstate.models.queue.stored.wait_record import HELD, answers_to
from raftstate.ui.events import as_json
from raftstate.ui.status_poller import KEPT_S, Sample

_CHARACTERS_MAX = 100_000
_WORDS_MAX = 2_000
_COMPARED_LINES_MAX = 1_500
"""Comparing takes time with the square of the lines."""
_CONTEXT_LINES = 4
_DUMP_BYTES_MAX = 4_096
_DIRECTION_MARK = r"[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]"
"""These characters reorder text. With them, an account number that a person approves reads as another one."""
_FIELD_OR_MARK = re.compile(rf"<(?:input|option) [^>]*>|({_DIRECTION_MARK})")
_CALL_FIELDS = {"tool", "arguments"}


base_path: ContextVar[str] = ContextVar("base_path", default="")
"""The path under which a proxy shows the web UI to the present request; empty: at the root."""


def link(view: str, /, **arguments: object) -> str:
    """Return the address of a view. Arguments that are empty or None are left out."""
    given = {name: _argument(value) for name, value in arguments.items() if value not in (None, "")}
    path = "" if view == "home" else view
    return f"{base_path.get()}/{path}?{urlencode(given, safe='/:')}".removesuffix("?")


def linker(view: str, /, **arguments: object) -> Callable[..., str]:
    """Return a function that returns the address of a view, with some arguments changed."""
    return lambda **changes: link(view, **arguments | changes)


def _argument(value: object) -> str:
    return value.isoformat() if isinstance(value, datetime) else str(value)


def number(value: float | None) -> str:
    """Return a number with separators; a dash for None."""
    return "\N{EN DASH}" if value is None else f"{value:,.0f}"


def size(size_bytes: int | None) -> str:
    """Return a size, which may be unknown."""
    return number(None) if size_bytes is None else size_text(size_bytes)


def duration(seconds: float | None) -> str:
    """Return a duration, which may be unknown."""
    return number(None) if seconds is None else duration_text(seconds)


def utc(moment: datetime) -> str:
    """Return a moment for browsers without scripts. The script shows it in local time."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def in_zone(moment: datetime, zone: str) -> str:
    """Return a moment as a clock in a time zone shows it; in UTC if this machine does not know the zone."""
    try:
        return f"{moment.astimezone(ZoneInfo(zone)):%a %Y-%m-%d %H:%M %Z}"
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return utc(moment)


def as_typed(label: tuple[str, str]) -> str:
    """Return a label as a person types it into the search box."""
    return "=".join(map(shlex.quote, label))


def is_future(moment: datetime) -> bool:
    """Return whether a moment is still to come."""
    return moment > datetime.now(UTC)


def cut(text: str, characters_max: int = _CHARACTERS_MAX) -> str:
    """Return the start of a long text."""
    return text if len(text) <= characters_max else f"{text[:characters_max]}…"


def brief(value: object, characters_max: int = 100) -> str:
    """Return plain data on one short line."""
    return cut(msgspec.json.format(_json_with_nan(value), indent=0).decode(), characters_max)


def pretty(value: object) -> str:
    """Return plain data as JSON on several lines."""
    return _start_of_indented(_json_with_nan(value).decode())


def _start_of_indented(compact: str) -> str:
    lines = []
    length = 0
    for line in indented_lines(compact):
        lines.append(line)
        length += len(line)
        if length > _CHARACTERS_MAX:
            break
    return cut("\n".join(lines))


def _json_with_nan(value: object) -> bytes:
    """Return plain data as JSON, with NaN and infinity as text. A null would hide why a job has failed."""
    text = as_json(value)
    return as_json(_with_named_floats(value)) if b"null" in text else text


def _with_named_floats(value: object) -> object:
    if isinstance(value, dict):
        return dict(zip(value, map(_with_named_floats, value.values()), strict=True))
    if isinstance(value, list):
        return [*map(_with_named_floats, value)]
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value


def in_words(value: object) -> str:
    """Return plain data without JSON's quotes and brackets, where it is simple enough for that."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list) and value and all(isinstance(each, str | int | float) for each in value):
        return cut(", ".join(map(in_words, value)), _WORDS_MAX)
    if isinstance(value, str):
        return cut(value, _WORDS_MAX)
    return number(None) if value is None else brief(value, _WORDS_MAX)


def subgraph(namespace: str) -> str:
    """Return LangGraph's namespace of a subgraph without the ids of its tasks."""
    return " / ".join(part.partition(":")[0] for part in namespace.split("|"))


def reformatted(text: str | None) -> str | None:
    """Return a JSON object or array on several lines; None: the text is neither."""
    if text is None or not text.lstrip().startswith(("{", "[")):
        return None
    try:
        return _start_of_indented(msgspec.json.format(text, indent=-1))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def dump(value: Any) -> str:
    """Return the first bytes of a key's value in hexadecimal."""
    raw = base64.b64decode(value.base64) if value.text is None else value.text.encode()
    rows = ((at, raw[at : at + 16]) for at in range(0, min(len(raw), _DUMP_BYTES_MAX), 16))
    lines = [
        f"{at:04x}  {row.hex(' '):<47}  {''.join(chr(byte) if 32 <= byte < 127 else '·' for byte in row)}"
        for at, row in rows
    ]
    return "\n".join(lines + ["…"] * (value.size > _DUMP_BYTES_MAX))


class Said(NamedTuple):
    """A message. `rest`: what it has besides its role and its text, such as calls of tools."""

    role: str
    text: str
    rest: Any


def said(content: object) -> Said:
    """Return the parts of a message's content, which may be any plain data."""
    if not isinstance(content, dict):
        return Said("", cut(content), None) if isinstance(content, str) else Said("", "", content)
    texts = {name: each for name in ("role", "content") if isinstance(each := content.get(name), str)}
    rest = {name: each for name, each in content.items() if name not in texts and each is not None}
    return Said(cut(texts.get("role", ""), 40), cut(texts.get("content", "")), rest or None)


class Asked(NamedTuple):
    """A job's question: its sentence, if it has one, and its other data."""

    text: str
    rest: Any


def asked(question: object) -> Asked:
    """Return the parts of a question, which may be any plain data."""
    if isinstance(question, dict):
        for name in ("question", "text", "title"):
            if isinstance(text := question.get(name), str):
                return Asked(text, {key: each for key, each in question.items() if key != name} or None)
    return Asked(question, None) if isinstance(question, str) else Asked("", question)


def calls_in(question: object) -> list[dict[str, Any]]:
    """Return the calls of tools that a question asks about; none if it has anything else to show."""
    rest = asked(question).rest
    calls = rest["calls"] if isinstance(rest, dict) and rest.keys() == {"calls"} else [rest]
    fits = isinstance(calls, list) and all(isinstance(it, dict) and {*it} == _CALL_FIELDS for it in calls)
    return calls if fits else []


def tool_arguments(arguments: object) -> list[tuple[str, str]]:
    """Return the names and texts of a tool's arguments, given as JSON or plain data.

    Anything but a JSON object, and one that is too long, is one text without a name.
    """
    text = cut(arguments if isinstance(arguments, str) else _json_with_nan(arguments).decode())
    try:
        fields = msgspec.json.decode(text or "{}", type=dict[str, Any]).items()
        pairs = [
            (key, it if it and isinstance(it, str) else brief(it, _CHARACTERS_MAX)) for key, it in fields
        ]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pairs = [("", text)]
    return pairs


def revealed(html: str) -> str:
    """Escape the characters that reorder text, except in the fields whose values a form sends back."""
    if not re.search(_DIRECTION_MARK, html):
        return html
    return _FIELD_OR_MARK.sub(lambda found: f"\\u{ord(found[1]):04x}" if found[1] else found[0], html)


def waiting_for(wait: Wait) -> str:
    """Return what a job does in a wait, such as "waits for its children"."""
    if wait.kind != "message":
        return f"sleeps in “{wait.name}”" if wait.kind == "sleep" else "waits for its children"
    if wait.topic == HELD:
        return "is held"
    text = asked(wait.question).text
    return f"asks “{cut(text, 200)}”" if text else f"waits for the message “{wait.topic}”"


def side_by_side(old: object, new: object) -> Iterator[tuple[str, str | None, str | None]]:
    """Yield the lines of two states: "equal", "changed" or "gap", then the left one and the right one."""
    whole = [pretty(each).splitlines() for each in (old, new)]
    left, right = (lines[:_COMPARED_LINES_MAX] for lines in whole)
    # A new item gives the line before it a comma, which is no change.
    one, other = ([line.rstrip(",") for line in lines] for lines in (left, right))
    for kind, start, end, other_start, other_end in SequenceMatcher(None, one, other).get_opcodes():
        pairs = zip_longest(left[start:end], right[other_start:other_end])
        rows = [("equal" if kind == "equal" else "changed", *pair) for pair in pairs]
        if kind == "equal" and len(rows) > 6 * _CONTEXT_LINES:
            rows[_CONTEXT_LINES:-_CONTEXT_LINES] = [
                ("gap", f"{len(rows) - 2 * _CONTEXT_LINES:,} equal lines", None)
            ]
        yield from rows
    if any(len(lines) > _COMPARED_LINES_MAX or lines[-1].endswith("…") for lines in whole):
        yield "gap", "The states are too long to show them whole. The differences above are of all.", None


class Chart(NamedTuple):
    """Lines in a box of 100 by 100, their highest value, and the time that the width stands for.

    `highest`: None if no value is known. `limit_y`: where to draw the limit.
    """

    lines: list[list[tuple[float, float]]]
    highest: float | None
    seconds: float
    limit_y: float


def chart(samples: Sequence[Sample], field: str, limit: float = 0) -> Chart:
    """Draw one field of at least one sample, with gaps where it is unknown. The box has room for `limit`."""
    ages = [(samples[-1].at - each.at).total_seconds() for each in samples]
    values = [getattr(each, field) for each in samples]
    seconds = min(KEPT_S, max(1, ages[0]))
    points = [
        (round(100 - age / seconds * 100, 2), value)
        for age, value in zip(ages, values, strict=True)
        if age <= seconds
    ]
    highest = max((value for _, value in points if value is not None), default=None)

    def y_of(value: float) -> float:
        return round(98 - value / max(10, limit, highest or 0) * 94, 1)

    runs = groupby(points, key=lambda point: point[1] is not None)
    lines = [[(x, y_of(value)) for x, value in run] for is_known, run in runs if is_known]
    return Chart(lines, highest, seconds, y_of(limit))


FILTERS = (
    *(number, counted, size, duration, utc, cut, brief, pretty, reformatted, dump),
    *(as_typed, describe_overrides, calls_in, tool_arguments, lag_text, answers_to),
    *(in_zone, is_future, asked, waiting_for, in_words, subgraph, with_commands, said, side_by_side, chart),
)
