"""Checks a type annotation, such as a job's argument: whether its values can be stored and restored.

This runs before there is any value. It refuses only types that are certain to go wrong for some values.
`round_trip` checks each value, too. A `Form` is one way in which a type is stored; see `forms`.

The fields of a library's classes are left to `round_trip`. Many are never set, and a user can't change them.
"""

from __future__ import annotations

from collections import abc
from typing import Any
from uuid import UUID

from raftstate.models.codec.fields import makes_fields
from raftstate.models.codec.forms import Form, forms_of
from raftstate.models.codec.hints import is_named_tuple, is_of_library, name_of
from raftstate.models.codec.plain import UnsupportedError, is_api_class
from raftstate.models.codec.pydantic_models import is_known_to_pydantic


def check_annotation(hint: Any) -> bool:
    """Return whether a type has a class that may validate its fields.

    Raises UnsupportedError if values of the type can't come back. The message names the part at fault.
    """
    seen: list[tuple[Any, bool]] = []
    _check(hint, False, "", seen)
    return any(in_model or makes_fields(each) for each, in_model in seen)


def _check(hint: Any, in_model: bool, where: str, seen: list[tuple[Any, bool]]) -> None:
    try:
        forms = forms_of(hint, in_model)
    except (NameError, TypeError, ValueError) as error:
        raise UnsupportedError(f"`{name_of(hint)}`{where} can't be read: {error}") from None
    # A method of an SDK returns an answer or a stream, depending on its arguments. So one member will do.
    members = [form for form in forms if form.stored != "null"]
    if members and all(form.stored == "unknown" and _advice(form) for form in members):
        raise UnsupportedError(f"`{name_of(members[0].hint)}`{where} {_advice(members[0])}")
    for form in forms:
        if form.only or (form.hint, form.in_model) in seen:
            continue
        seen.append((form.hint, form.in_model))
        if form.fields is not None:
            for key, part in () if is_of_library(form.hint) else form.fields.items():
                name = form.kind._fields[key] if is_named_tuple(form.kind) else key
                within = where if form.kind is tuple else f" in the field {name_of(form.hint)}.{name}"
                _check(part, form.in_model, within, seen)
        elif form.stored in ("array", "object"):
            _check(form.item, form.in_model, where, seen)
            _check(form.key, form.in_model, where, seen)
            _check_keys(form, where)
        is_set_in_model = form.in_model and form.kind in (set, frozenset)
        if is_set_in_model and any(each.stored == "object" for each in forms_of(form.item, in_model=True)):
            raise UnsupportedError(f"`{name_of(form.hint)}`{where} is a set that Pydantic can't dump")


def _advice(form: Form) -> str | None:
    """Say why a type without a form can't be stored. None: Pydantic or the class itself can store it."""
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
    if is_api_class(kind) or (is_known_to_pydantic(form.kind) and kind.__name__ != "BaseModel"):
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
