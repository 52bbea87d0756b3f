"""Notes record what is lost when a value is saved as plain data: its classes, unset fields and time zones.

The *plain form* of a value has only dicts, lists and scalars. A `Cat(name="Tom")` becomes `{"name": "Tom"}`,
and its note is `Note("Cat")`. With that note, a reader that expects `Cat | Dog` knows which one to make. The
parts of a value are its fields, items or dict values, and each may have a note of its own.

`note_of` makes notes when a value is stored, `note_bytes` keeps them with the value, and `typed` reads them.
A note only chooses among the classes that an annotation allows. It names a class without its module, and
nothing is imported for it.

A note also shows that a part was valid when it was stored. Data from outside have none.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from datetime import time
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from raftstate.models.codec.datetimes import in_zone, is_datetime, zone_of
from raftstate.models.codec.fields import fields, is_record, saved_form
from raftstate.models.codec.hints import bare_name, is_named_tuple
from raftstate.models.codec.plain import DIRECT, is_plain, is_saved_alike, try_encode
from raftstate.models.codec.pydantic_models import is_model, values_of
from raftstate.models.codec.tracked_numbers import TrackedDict

_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_ALL = None
"""A key in `Note.parts`. If all parts of a container have the same note, it is stored once, under this."""
_ZONE_DETAILS = {"datetime": 2, "time": 1}
"""The length of a `Note.detail` that holds a zone: its name, and for a datetime also its offset."""
IN_UNION = "|"
"""The last item of `Note.detail` if the value was one of several classes in a union; see `unions`."""


class Note(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """What the plain form doesn't say about a value.

    `name`: the name of the value's class. `parts`: the notes of its parts, by their keys or indexes in the
    plain form; parts that are plain data have none. `detail`: the unset fields of a Pydantic model, the field
    names of a NamedTuple, or the zone of a time or a datetime; see `has_zone`.
    """

    name: str
    parts: dict[Any, Note] = {}
    detail: list[str] = []

    @property
    def is_of_class(self) -> bool:
        """Whether the value was an instance, and no dict or list in place of one."""
        return self.name not in ("", "dict", "list", "tuple")


UNKNOWN = Note("")
"""For a part that is read like data from outside: it is new, or a serializer of its class has written it."""


class Noted(NamedTuple):
    """Plain data with their note."""

    plain: Any
    note: Note


def split(saved: Any) -> tuple[Any, Note]:
    """Return the plain data and the note of a saved value. Unless it is `Noted`, its note is `UNKNOWN`."""
    return saved if type(saved) is Noted else (saved, UNKNOWN)


def with_noted_parts(saved: Any) -> Any:
    """Return the plain data of a saved value, with each part that has a note wrapped in `Noted`.

    A dict or a list without a note gets one that names it as such, because it was stored as plain data.
    """
    plain, note = split(saved)
    if note is UNKNOWN or type(plain) not in (dict, list):
        return plain
    parts = plain.copy()
    for_all = note.parts.get(_ALL)
    for key, part in plain.items() if type(plain) is dict else enumerate(plain):
        if (found := note.parts.get(key, for_all)) is not None:
            parts[key] = Noted(part, found)
        elif type(part) in (dict, list):
            parts[key] = Noted(part, Note(type(part).__name__))
    return parts


def has_part(note: Note, is_wanted: Callable[[Note], bool]) -> bool:
    """Return whether a note, or that of a part at any depth, is wanted."""
    if is_wanted(note):
        return True
    for part in note.parts.values():  # noqa: SIM110 - `any` takes twice as long, and each read does this
        if has_part(part, is_wanted):
            return True
    return False


def has_zone(note: Note) -> bool:
    """Return whether a note gives its value a time zone.

    A datetime's note without an offset doesn't. Its job has seen the value in UTC, and may have made a step's
    name or a payment's key from the date.
    """
    return len(note.detail) == _ZONE_DETAILS.get(note.name)


def with_zones(saved: Any) -> Any:
    """Return a saved value with each time in the zone that its note names, whatever the annotation is."""
    if type(saved) is not Noted or not has_part(saved.note, has_zone):
        return saved
    return Noted(_in_zones(*saved), saved.note)


def _in_zones(plain: Any, note: Note) -> Any:
    if has_zone(note) and is_datetime(plain):
        return in_zone(plain, *note.detail)
    if has_zone(note) and type(plain) is str:
        return time.fromisoformat(plain).replace(tzinfo=ZoneInfo(note.detail[0]))
    if note.parts.keys() == {"root"} and not (type(plain) is dict and "root" in plain):  # a RootModel
        return _in_zones(plain, note.parts["root"])
    if not note.parts or type(plain) not in (dict, list):
        return plain
    parts = plain.copy()
    for_all = note.parts.get(_ALL)
    for key, part in plain.items() if type(plain) is dict else enumerate(plain):
        if (found := note.parts.get(key, for_all)) is not None:
            parts[key] = _in_zones(part, found)
    return parts


def without_marks(note: Note) -> Note:
    """Return a note as `note_of` has made it, without `IN_UNION`."""
    parts = {key: without_marks(part) for key, part in note.parts.items()}
    return Note(note.name, parts, [each for each in note.detail if each != IN_UNION])


def after_change(saved: Any, new: Any) -> Noted:
    """Return the plain data `new`, a changed version of `saved`, with the notes that still apply.

    Unchanged parts keep their notes. Changed and added parts are `UNKNOWN`, so they are validated when read.
    """
    old, note = split(saved)
    if is_saved_alike(old, new):
        return Noted(new, note)
    if type(old) is not dict or type(new) is not dict or note is UNKNOWN:
        return Noted(new, UNKNOWN)
    before = with_noted_parts(saved)
    same = {key for key in new if key in old and is_saved_alike(old[key], new[key])}
    parts = {key: after_change(before.get(key), part).note for key, part in new.items() if key not in same}
    parts |= {key: before[key].note for key in same if type(before[key]) is Noted}
    return Noted(new, Note("", parts, [key for key in note.detail if key in same]))


def overlay(kept: Note, own: Note) -> Note:
    """Merge two notes of a changed value. `kept` is from `after_change`, and `own` from `note_of`.

    Where the change has put in an instance of a class, `own` wins.
    """
    if own.is_of_class or _ALL in own.parts:
        return own
    parts = {key: overlay(kept.parts.get(key, UNKNOWN), part) for key, part in own.parts.items()}
    return Note(kept.name or own.name, kept.parts | parts, kept.detail) if parts else kept


def note_of(value: Any, saved: Any) -> Note | None:
    """Return the note of a value whose plain form is `saved`. None: the plain form loses nothing."""
    kind = dict if type(value) is TrackedDict else type(value)
    if kind in DIRECT:
        return None if kind is type(saved) and (value == saved or value != value) else UNKNOWN  # != for NaN
    if kind in (dict, list) and is_plain(value) and value == saved:
        return None
    if is_model(value):
        saved = {"root": saved} if value.__pydantic_root_model__ else saved
        values = values_of(value)
        unset = [name for name in values if name not in value.model_fields_set]
        return Note(bare_name(kind), _notes_of(values, saved) if type(saved) is dict else {}, unset)
    if isinstance(value, enum.Enum) or not (is_record(value) or isinstance(value, _CONTAINERS)):
        return _note_of_scalar(value, saved)
    shallow = saved_form(value, dict(fields(value))) if is_record(value) else value
    if type(saved) is not (dict if isinstance(shallow, dict) else list):
        return UNKNOWN
    parts = _notes_of(shallow, saved)
    if UNKNOWN in parts.values():  # only the model around it can read it
        return UNKNOWN
    if is_record(value) or is_named_tuple(kind):
        tuple_fields = list(getattr(kind, "_fields", ())) if shallow is value else []
        return Note(bare_name(kind), parts, tuple_fields)
    notes = list(parts.values())
    if notes and notes.count(notes[0]) == len(saved):  # all parts have the same note
        parts = {_ALL: notes[0]}
    return Note(kind.__name__, parts) if parts or kind not in (dict, list) else None


def _notes_of(value: Any, saved: Any) -> dict[Any, Note]:
    """Return the notes of a container's parts, by their keys or indexes in its plain form `saved`.

    Each part of `saved` is first matched with a part of `value`. Without a match it gets `...`, whose note is
    `UNKNOWN`.
    """
    keys = saved if type(saved) is dict else range(len(saved))
    if isinstance(value, set | frozenset):
        by_bytes = {try_encode(each): each for each in value}
        value = [by_bytes.get(try_encode(each), ...) for each in saved]
    elif isinstance(value, dict):  # keys such as UUIDs have become text, and keep their order
        is_by_key = len(value) != len(saved) or {*map(type, value)} == {str}
        value = [value.get(key, ...) for key in saved] if is_by_key else value.values()
    if len(value) != len(saved):
        value = [...] * len(saved)
    found = zip(keys, value, strict=True)
    return {key: note for key, part in found if (note := note_of(part, saved[key])) is not None}


def _note_of_scalar(value: Any, saved: Any) -> Note | None:
    if not is_saved_alike(value, saved):
        return UNKNOWN
    if is_datetime(value):
        zone = zone_of(value)
        return Note("datetime", {}, zone) if zone else None
    if type(value) is time and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        return Note("time", {}, [value.tzinfo.key])  # its text can hold an offset, but not a zone
    is_plain_enough = isinstance(value, str | int | float | UUID) and not isinstance(value, enum.Enum)
    return None if is_plain_enough else Note(bare_name(type(value)))
