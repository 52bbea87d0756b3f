"""Checks a type annotation, such as a job's argument: whether its values can be stored and restored.

This runs before there is any value. It refuses only types that are certain to go wrong for some values.
`round_trip` checks each value, too. A `Form` is one way in which a type is stored; see `forms`.
"""

from __future__ import annotations

import enum
from collections import abc
from decimal import Decimal
from itertools import combinations
from os import PathLike
from typing import IO, Any
from uuid import UUID

import msgspec

from raftstate.models.codec.forms import Form, forms_of
from raftstate.models.codec.hints import is_named_tuple, name_of
from raftstate.models.codec.plain import UnsupportedError
from raftstate.models.codec.pydantic_models import is_known_to_pydantic

_NUMBERS = (int, float)


class _Overlap(enum.IntEnum):
    """Whether two members of a union can have the same stored data, and whether that matters."""

    NONE = 0
    HARMLESS = 1
    """They can, and both restore the same value."""
    AMBIGUOUS = 2


def check_annotation(hint: Any) -> None:
    """Raise UnsupportedError if values of a type can't come back. The message names the part at fault."""
    _check(hint, False, "", [])


def _check(hint: Any, in_model: bool, where: str, seen: list[tuple[Any, bool]]) -> None:
    try:
        forms = forms_of(hint, in_model)
    except (NameError, TypeError, ValueError) as error:
        raise UnsupportedError(f"`{name_of(hint)}`{where} can't be read: {error}") from None
    if not all(form.only and form.kind is forms[0].kind for form in forms):  # an enum may have many members
        _check_union(forms, where)
    if any(form.kind is str for form in forms):
        # The SDKs of language models annotate the text of an image so, because they can read it from a file.
        forms = [form for form in forms if form.kind not in (IO, PathLike)]
    for form in forms:
        if form.only or (form.hint, form.in_model) in seen:
            continue
        seen.append((form.hint, form.in_model))
        advice = _advice(form) if form.stored == "unknown" else None
        if advice:
            raise UnsupportedError(f"`{name_of(form.hint)}`{where} {advice}")
        if form.fields is not None:
            for key, part in form.fields.items():
                name = form.kind._fields[key] if is_named_tuple(form.kind) else key
                place = where if form.kind is tuple else f" in the field {name_of(form.hint)}.{name}"
                _check(part, form.in_model, place, seen)
        elif form.stored in ("array", "object"):
            _check(form.item, form.in_model, where, seen)
            _check(form.key, form.in_model, where, seen)
            _check_keys(form, where)
        if form.in_model and form.kind in (set, frozenset) and _has_objects(form.item):
            raise UnsupportedError(
                f"`{name_of(form.hint)}`{where} is a set that Pydantic can't dump. Use a list"
            )


def _has_objects(hint: Any) -> bool:
    return any(form.stored == "object" for form in forms_of(hint, in_model=True))


def _advice(form: Form) -> str | None:
    """Say why a type without a form can't be stored. None: the model that has it can store it."""
    kind = form.kind
    if isinstance(kind, str) or hasattr(kind, "__forward_arg__"):
        return "is only a name. Use the class itself"
    if not isinstance(kind, type):
        return "is not a type that can be stored. Use a dataclass, a Pydantic model or plain data"
    is_iterable = kind is abc.Iterable or kind is abc.AsyncIterable
    if is_iterable or issubclass(kind, abc.Iterator | abc.AsyncIterator):
        return "may be an iterator, which can be read only once. Use a list"
    if kind is abc.Callable or kind is type:  # type: ignore[comparison-overlap]
        return "is code, and only data are stored. Use a name or an enum that stands for it"
    if hasattr(kind, "get_secret_value"):
        return "would be stored readable. Exclude that field, or give it a serializer"
    if form.in_model and is_known_to_pydantic(kind):
        return None
    return (
        "has no fields that can be stored. Put the data that you need in a dataclass, a Pydantic model or"
        " plain data"
    )


def _check_keys(form: Form, where: str) -> None:
    keys = forms_of(form.key, form.in_model)
    for key in keys:
        is_int = key.stored == "number" and key.kind is not float and float not in map(type, key.only)
        is_uuid = key.kind is UUID and len(keys) == 1
        if not (is_int or is_uuid or key.stored in ("string", "bytes", "any", "custom", "unknown")):
            raise UnsupportedError(
                f"`{name_of(form.hint)}`{where} has keys that can't be stored. Use str, int, UUID or an enum"
                " for them, or a list of pairs"
            )


def _check_union(forms: list[Form], where: str) -> None:
    for one, other in combinations(forms, 2):
        # Our unions tell a Decimal from a number by its text. Pydantic reads that text as a number, too.
        is_alike = one.stored == other.stored or "any" in (one.stored, other.stored) or one.in_model
        if is_alike and _overlap_of_forms(one, other, []) is _Overlap.AMBIGUOUS:
            first, second = (name_of(each.kind if each.only else each.hint) for each in (one, other))
            raise UnsupportedError(
                f"`{first}` and `{second}`{where} are stored alike, so one would come back as the other."
                ' Keep one of them, or use classes with a field such as `kind: Literal["a"]`'
            )


def _overlap(one: Form, other: Form, hints: tuple[Any, Any], seen: list[Any]) -> _Overlap:
    """Compare a part of one form with a part of another. `hints`: the types of these parts."""
    one_hint, other_hint = hints
    firsts, seconds = forms_of(one_hint, one.in_model), forms_of(other_hint, other.in_model)
    return max(_overlap_of_forms(first, second, seen) for first in firsts for second in seconds)


def _overlap_of_forms(one: Form, other: Form, seen: list[Any]) -> _Overlap:
    stored, kinds = {one.stored, other.stored}, {one.kind, other.kind}
    if stored & {"custom", "unknown"}:
        return _Overlap.NONE
    if "any" in stored:
        plain = {Any, type(None), bool, int, float, str, list, dict}
        is_plain = kinds <= plain or bool(stored & {"bytes", "datetime", "uuid"})
        return _Overlap.HARMLESS if is_plain else _Overlap.AMBIGUOUS
    if len(stored) > 1:
        return _Overlap.AMBIGUOUS if Decimal in kinds and "number" in stored else _Overlap.NONE
    is_same = len(kinds) == 1 or kinds == {*_NUMBERS}
    if one.only or other.only or not stored & {"array", "object"}:
        if not _share_a_value(one, other):
            return _Overlap.NONE
        return _Overlap.HARMLESS if is_same else _Overlap.AMBIGUOUS
    pair = (one.hint, other.hint)
    if pair in seen or (is_same and one.hint == other.hint):
        return _Overlap.HARMLESS
    parts = _overlap_of_parts(one, other, [*seen, pair])
    return parts if is_same or parts is _Overlap.NONE else _Overlap.AMBIGUOUS


def _share_a_value(one: Form, other: Form) -> bool:
    if one.only and other.only:
        return one.only == other.only
    if one.stored != "string":
        return True
    if not (one.only or other.only):  # the texts of dates, times and Decimals differ
        return one.hint is other.hint or str in (one.hint, other.hint)
    fixed, free = (one, other) if one.only else (other, one)
    try:
        msgspec.convert(fixed.only[0], free.hint)
    except msgspec.ValidationError:
        return False
    return True


def _overlap_of_parts(one: Form, other: Form, seen: list[Any]) -> _Overlap:
    if one.fields is None and other.fields is None:  # both may be empty
        items = _overlap(one, other, (one.item, other.item), seen)
        return max(_Overlap.HARMLESS, items, _overlap(one, other, (one.key, other.key), seen))
    needed = _always_stored(one) | _always_stored(other)
    firsts, seconds = (
        dict.fromkeys(one.fields or other.fields or (), each.item) if each.fields is None else each.fields
        for each in (one, other)
    )
    shared = firsts.keys() & seconds.keys()
    if not needed <= shared:
        return _Overlap.NONE
    worst = _Overlap.HARMLESS
    for key in shared:
        overlap = _overlap(one, other, (firsts[key], seconds[key]), seen)
        if overlap is _Overlap.NONE and key in needed:
            return overlap
        worst = max(worst, overlap)
    return worst


def _always_stored(form: Form) -> frozenset[Any]:
    """Return the keys that each value has. An instance is stored with all its fields, even the defaults."""
    return form.required if form.kind is dict else frozenset(form.fields or ())
