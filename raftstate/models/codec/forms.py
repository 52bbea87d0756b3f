"""Describes the stored form of a type's values, one level at a time.

`annotation_checks` uses it to find types that can't come back, and `input_schemas` to describe their JSON.
"""

from __future__ import annotations

import enum
from collections import abc, deque
from datetime import time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import pydantic_models as models
from raftstate.models.codec.datetimes import DATES, DATETIMES
from raftstate.models.codec.fields import fields_of, is_record_class
from raftstate.models.codec.hints import is_named_tuple, is_typed_dict, members_of, required_keys
from raftstate.models.codec.plain import DECODER, UnsupportedError, encode_plain
from raftstate.models.codec.typed import hints_of

_SCALARS: dict[Any, str] = {
    Any: "any",
    type(None): "null",
    bool: "boolean",
    **dict.fromkeys((int, float), "number"),
    **dict.fromkeys((str, Decimal, time, timedelta, bytearray, *DATES), "string"),
    **dict.fromkeys(DATETIMES, "datetime"),
    bytes: "bytes",
    UUID: "uuid",
    msgspec.UnsetType: "custom",
}
_ARRAYS: dict[Any, type] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
"""The class that comes back for each annotation."""


class Custom:
    """Stands for the type of a model's field if the program's own code reads or writes that field."""


class Form(NamedTuple):
    """One way in which values of a type are stored."""

    hint: Any
    kind: Any
    """The class that comes back."""
    stored: str
    """A JSON type, "bytes", "datetime", "uuid" or "any". "custom": the class decides. "unknown": no form."""
    in_model: bool
    """Whether Pydantic reads the parts."""
    only: tuple[Any, ...] = ()
    """The stored value, if there is just one: of an enum's member, or of a `Literal`."""
    fields: dict[Any, Any] | None = None
    """The types of the parts by key or position. None: all parts are of the type `item`."""
    required: frozenset[Any] = frozenset()
    item: Any = Any
    key: Any = Any


def forms_of(hint: Any, in_model: bool = False) -> list[Form]:
    """Return the forms of a type. Raises NameError or TypeError if the fields of a class can't be read."""
    return [form for member in members_of(hint) for form in _forms_of_member(member, in_model)]


def _forms_of_member(hint: Any, in_model: bool) -> list[Form]:
    kind: Any = get_origin(hint) or hint
    if kind is Annotated:
        is_custom = in_model and models.is_custom(hint.__metadata__)
        return forms_of(Custom if is_custom else hint.__origin__, in_model)
    if kind is Literal:
        return [_form_of_value(each, in_model) for each in get_args(hint)]
    if models.is_model_class(kind):
        return _forms_of_model(kind)
    if not isinstance(kind, type):
        return [Form(hint, kind, "unknown", in_model)]
    if issubclass(kind, enum.Flag):
        return [Form(hint, kind, "number", in_model)]
    if issubclass(kind, enum.Enum) and len(kind):
        return [_form_of_value(each, in_model) for each in kind]
    return [_form_of_class(hint, kind, in_model)]


def _form_of_value(value: object, in_model: bool) -> Form:
    try:
        plain = DECODER.decode(encode_plain(value, repr(value), None))
    except UnsupportedError as error:
        raise InvalidArgumentError(str(error), field=repr(value)) from None
    stored = "array" if isinstance(plain, list) else _SCALARS.get(type(plain), "object")
    return Form(type(value), type(value), stored, in_model, only=(plain,))


def _form_of_class(hint: Any, kind: Any, in_model: bool) -> Form:
    args = get_args(hint)
    form = Form(hint, kind, "custom" if kind is Custom else _SCALARS.get(kind, "unknown"), in_model)
    if is_record_class(kind):
        return _form_of_record(form)
    if is_typed_dict(kind):
        fields = {key: each.hint for key, each in hints_of(hint).items()}
        return form._replace(kind=dict, stored="object", fields=fields, required=required_keys(kind))
    if is_named_tuple(kind):
        positions = dict(enumerate(each.hint for each in hints_of(hint).values()))
        required = frozenset(range(len(positions) - len(kind._field_defaults)))
        return form._replace(stored="array", fields=positions, required=required)
    if kind is tuple and (hint == tuple[()] or (args and args[-1] is not ...)):
        positions = dict(enumerate(args))
        return form._replace(stored="array", fields=positions, required=frozenset(positions))
    if kind in _ARRAYS or kind is deque:
        return form._replace(kind=_ARRAYS.get(kind, kind), stored="array", item=args[0] if args else Any)
    if kind in (abc.Mapping, abc.MutableMapping) or issubclass(kind, dict):
        key, item, *_ = (*args, Any, Any)
        return form._replace(
            kind=kind if issubclass(kind, dict) else dict, stored="object", key=key, item=item
        )
    return form


def _form_of_record(form: Form) -> Form:
    hints = hints_of(form.hint)
    all_fields = fields_of(form.kind)
    fields: dict[Any, Any] = {field.key: hints[field.name].hint for field in all_fields}
    required = frozenset(field.key for field in all_fields if field.is_required)
    config = getattr(form.kind, "__struct_config__", None)
    if config is not None and config.tag is not None:
        fields = {config.tag_field: Literal[config.tag], **fields}
        required |= {config.tag_field}
    if config is None or not config.array_like:
        return form._replace(stored="object", fields=fields, required=required)
    positions = dict(enumerate(fields.values()))
    return form._replace(stored="array", fields=positions, required=frozenset(range(len(required))))


def _forms_of_model(kind: Any) -> list[Form]:
    if kind.__module__ == "pydantic.main" and kind.__name__ == "BaseModel":
        return [Form(kind, kind, "unknown", in_model=False)]
    is_custom = kind.__pydantic_decorators__.model_serializers or models.reads_input_itself(kind)
    if is_custom or models.is_sdk_class(kind):
        return [Form(kind, kind, "custom", in_model=True)]
    kind.model_rebuild()  # a model that names a later class is not complete before its first use
    known = kind.model_fields
    custom = models.custom_fields(kind)
    fields = {name: Custom if name in custom else each.annotation for name, each in known.items()}
    if kind.__pydantic_root_model__:
        return [form._replace(kind=kind) for form in forms_of(fields["root"], in_model=True)]
    required = frozenset(name for name, each in known.items() if each.is_required())
    return [Form(kind, kind, "object", in_model=True, fields=fields, required=required)]
