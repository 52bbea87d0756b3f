"""The rows of a job in an export: its log, and its steps, waits, messages and children.

`models.queue.stored.wait_keys` has their layout. A line shows a row's key and value as they are stored,
so every kind of row is imported again, and a waiting job continues.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from raftstate.admin.export.checks import require_size
from raftstate.admin.export.lines import Count, Part
from raftstate.admin.export.times import Moment, ms_of
from raftstate.admin.export.values import Data, RowData
from raftstate.errors import InvalidArgumentError
from raftstate.models.base.steps.caught import Caught
from raftstate.models.base.tuples import Element
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import detach
from raftstate.models.queue.run.calls import QUESTION_BYTES_MAX
from raftstate.models.queue.run.journal.order import Entry
from raftstate.models.queue.stored.labels import LABELS_ROW, checked_labels
from raftstate.models.queue.stored.log import line_of
from raftstate.models.queue.stored.rounds import RoundEnd
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import (
    Causes,
    ChildOutcome,
    JobLink,
    LastRetry,
    Parent,
    RunningRecord,
    StepPause,
    StoredWarning,
    WaitRecord,
)
from raftstate.models.queue.stream.rows import EventRow
from raftstate.models.queue.stream.writer import Marker
from raftstate.models.queue.timeline.events import TimelineRow

EMPTY = RowData(b"")
ERROR = "error"
"""The data of a dead job's error. In an export they are a row, and no field of the job's line."""
WARNING = "warning"
"""The warning of a cancelled job. It is such a row, too."""
ADDED = "added"
"""When a child or a scheduled run was added, in ms. Its line's `created_at` is what its keys derive from."""
CHOSEN_ID = "chosen id"
"""`JobRecord.has_lookalike_id` and `keeps_id`, which make a job with a payment stay longer."""
NOTES = "notes"
"""Precedes the key of a value in the line of its notes."""

_TYPES: dict[Element, Any] = {
    StepRow.WAIT: WaitRecord,
    StepRow.CHILD: JobLink,
    StepRow.CHILD_OUTCOME: ChildOutcome,
    StepRow.ERROR: Caught,
    ERROR: Caught,
    WARNING: str,
    StepRow.CAUSES: Causes,
    StepRow.ORDER: list[Entry],
    StepRow.FORMER_ORDER: list[Entry],
    StepRow.FINGERPRINT: bytes,
    StepRow.CANCEL_SCOPE: str,
    StepRow.HAS_SLOW_STEPS: bool,
    StepRow.WARNING: StoredWarning,
    StepRow.PAUSE: StepPause,
    StepRow.DESCENDANT: JobLink,
    StepRow.LAST_RETRY: LastRetry,
    StepRow.DROPPED: int,
    ADDED: int,
    CHOSEN_ID: tuple[bool, bool],
    "stray": str,
    "under": Parent,
    "running": RunningRecord,
    StepRow.KEPT_ERROR: tuple[str, str],
    "message count": int,
    "message sent": int,
    "message ids checked": int,
    "log trimmed": int,
    StepRow.ROUND_END: RoundEnd,
    "timeline": TimelineRow,
    StepRow.EMITTED: Marker,
    "stream": int | EventRow,
}
_ENCODED: dict[Element, tuple[str, ...]] = {
    StepRow.WAIT: ("question", "value"),
    StepRow.CHILD_OUTCOME: ("result",),
}
"""The fields of rows that hold encoded data. Lines show them decoded, and their notes in "notes"."""


class LogLine(Part, frozen=True, kw_only=True, tag="log"):
    """A line of a job's log. `log_type` is its `type`."""

    at: Moment
    message: str
    level: str = "info"
    log_type: str = ""
    attempt: Count = 1


class RowLine(Part, frozen=True, kw_only=True, tag="job row"):
    """Another row, such as the result of a step, which has the key ["step", NAME]."""

    key: Data
    value: RowData = EMPTY

    def elements(self) -> tuple[Element, ...]:
        """Return the key. Raises InvalidArgumentError."""
        key = codec.decode(self.key.raw)
        is_flat = isinstance(key, list) and {*map(type, key)} <= {str, bytes, int}
        if not is_flat or not key or key[0] in ("log", "data"):
            raise InvalidArgumentError(f'"key" must be a list such as ["step", NAME], got {key!r:.80}')
        return tuple(key)


def line_of_row(id: str, key: tuple[Element, ...], value: bytes) -> Part:
    """Return the line of a row. `key`: without the job's prefix."""
    if key[0] == "log":
        line = line_of(value)
        return LogLine(
            of=id,
            at=line.at,
            message=line.message,
            level=line.level,
            log_type=line.type,
            attempt=line.attempt,
        )
    data = to_line_value(kind_of(key), value) if value else EMPTY
    return RowLine(of=id, key=Data(codec.encode(key)), value=data)


def rows_of(parts: Iterable[LogLine | RowLine]) -> Iterator[tuple[tuple[Element, ...], bytes]]:
    """Yield the key and the value of each part. Raises InvalidArgumentError."""
    for number, part in enumerate(parts, 1):
        if isinstance(part, LogLine):
            # A log is ordered by the revision of each try. Those of another store could sort behind new ones.
            fields = [part.message, part.level, part.log_type, part.attempt, ms_of(part.at)]
            yield ("log", 0, number), codec.encode(fields)
        else:
            key = part.elements()
            yield key, from_line_value(kind_of(key), part.value)


def kind_of(key: tuple[Element, ...]) -> Element:
    """Return the kind of a row, which follows the generation in its key, if there is one."""
    return key[2] if key[0] == "run" and len(key) > 2 else key[0]


def to_line_value(kind: Element, value: bytes) -> RowData:
    """Return the value of a row as a line has it."""
    if kind not in _ENCODED:
        return RowData(value)
    fields = codec.decode(value)
    decoded = {name: codec.decode(fields[name]) for name in _ENCODED[kind] if fields.get(name)}
    if notes := detach(fields.get("value") or fields.get("result") or b"")[1]:
        decoded["notes"] = notes
    return RowData(codec.encode(fields | decoded))


def from_line_value(kind: Element, value: Data) -> bytes:
    """Return what was given to `to_line_value`. Raises InvalidArgumentError if a worker could not read it."""
    raw = value.raw
    fields = codec.decode(raw) if raw and kind in _ENCODED else None
    if isinstance(fields, dict):
        encoded = {name: codec.encode(fields[name]) for name in _ENCODED[kind] if name in fields}
        require_size(len(encoded.get("question", b"")), QUESTION_BYTES_MAX, "the question")
        raw = codec.encode(fields | encoded)
    if not raw and kind in (StepRow.RESULT, "message", "progress", "message start", LABELS_ROW):
        raise InvalidArgumentError(f'a row of the kind {kind!r} needs a "value"')
    if kind == LABELS_ROW:
        return codec.encode(checked_labels(codec.decode(raw)))
    try:
        if kind in _TYPES:
            msgspec.msgpack.decode(raw, type=_TYPES[kind])
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidArgumentError(f"this is not a valid {kind!r}: {error}") from None
    return raw
