"""Keeps a stored member of a union from coming back as another class.

A note names a value's class. If the reader's annotation has no class of that name, the class was either
renamed, which is allowed, or removed from a union, where the remaining class may well have the same fields.
The reader can't tell which. So the writer marks the note of each value that was one of several classes.

A member with a tag needs no mark, because no other member takes its data. It can still be renamed.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import Annotated, Any, get_origin

from raftstate.models.codec.forms import forms_of
from raftstate.models.codec.hints import bare_name, members_of
from raftstate.models.codec.pydantic_models import is_model_class, is_sdk_class
from raftstate.models.codec.type_notes import IN_UNION, Note, Noted, has_part
from raftstate.models.codec.typed import AmbiguousError, has_fields, has_tag, hints_of


def with_marks(note: Note, hint: Any) -> Note:
    """Return the note of a value of this type, with a mark on each member of a union."""
    return _marked(note, _position_of(hint))


def check_members(saved: object, hint: Any) -> None:
    """Raise AmbiguousError if a member of a union in a saved value would come back as another class."""
    if type(saved) is Noted and has_part(saved.note, _is_marked):
        _check(saved.note, _position_of(hint))


def _is_marked(note: Note) -> bool:
    return IN_UNION in note.detail


def _marked(note: Note, position: _Position) -> Note:
    if note.parts:
        parts = {key: _marked(part, position.part(note.name, key)) for key, part in note.parts.items()}
        note = Note(note.name, parts, note.detail)
    return Note(note.name, note.parts, [*note.detail, IN_UNION]) if note.name in position.untagged else note


def _check(note: Note, position: _Position) -> None:
    if _is_marked(note) and position.classes and note.name not in position.classes:
        raise AmbiguousError(f"it was a `{note.name}`. Keep a class of that name in the union")
    for key, part in note.parts.items():
        _check(part, position.part(note.name, key))


class _Position:
    """All types that one part of a value may have. Its own parts come on use: a type may contain itself."""

    def __init__(self, hints: list[Any]) -> None:
        self._members = [member for hint in hints for member in _bare_members(hint)]
        self._parts: dict[str | None, tuple[dict[Any, _Position], _Position]] = {}
        kinds = (get_origin(each) or each for each in self._members)
        self.classes = {bare_name(it): it for it in kinds if isinstance(it, enum.EnumType) or has_fields(it)}

    @cached_property
    def untagged(self) -> set[str]:
        """The names of the classes whose values need a mark."""
        kinds = [*self.classes.values()]
        if len(kinds) < 2:
            return set()
        return {name for name, kind in self.classes.items() if not _is_tagged(kind, kinds)}

    def part(self, name: str, key: object) -> _Position:
        """Return the position of a part. `name`, `key`: the name in the value's note, and the part's key."""
        known = name if name in self.classes else None
        if known not in self._parts:
            self._parts[known] = _parts_of([it for it in self._members if known in (None, bare_name(it))])
        fields, others = self._parts[known]
        return fields.get(key, others)


def _is_tagged(kind: Any, classes: list[Any]) -> bool:
    if not has_fields(kind) or _is_of_sdk(kind):  # a class of an SDK takes any data
        return False
    with suppress(TypeError):  # a class of the union can't be read, which `typed` reports
        return has_tag(kind, classes, hints_of(kind))
    return False


def _is_of_sdk(kind: Any) -> bool:
    return is_model_class(kind) and is_sdk_class(kind)


def _parts_of(members: list[Any]) -> tuple[dict[Any, _Position], _Position]:
    """Return the positions of the fields of these types by their keys, and that of any other part."""
    fields = defaultdict[Any, list[Any]](list)
    items = []
    for member in members:
        with suppress(NameError, TypeError):  # its fields can't be read, which `typed` reports
            kind = get_origin(member) or member
            if _is_of_sdk(kind):  # its next version may rename the classes inside
                continue
            if is_model_class(kind):
                found = {name: each.hint for name, each in hints_of(kind).items()}
            else:
                form = forms_of(member)[0]
                found = form.fields or {}
                items.append(form.item)
            for key, hint in found.items():
                fields[key].append(hint)
                fields[None].append(hint)  # the key of a note that all parts share
    return {key: _Position(hints + items) for key, hints in fields.items()}, _Position(items)


def _bare_members(hint: Any) -> list[Any]:
    return [
        bare
        for member in members_of(hint)
        for bare in (_bare_members(member.__origin__) if get_origin(member) is Annotated else [member])
    ]


def _position_of(hint: Any) -> _Position:
    try:
        hash(hint)
    except TypeError:  # as `Annotated[int, []]`
        return _Position([hint])
    return _known_position(hint)


@lru_cache(maxsize=1_024)
def _known_position(hint: Any) -> _Position:
    return _Position([hint])
