"""Classes and JSON: the schema of a class, and values that JSON can hold only as text.

msgspec describes single values. It refuses unions of dataclasses, and allows fields that a class lacks, so
classes with fields are described here, as `typed` reads them.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, repeat
from typing import Annotated, Any, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.models.codec.fields import fields_of, is_record_class
from raftstate.models.codec.hints import UNIONS, is_named_tuple, is_typed_dict, members_of, unwrap_hint
from raftstate.models.codec.pydantic_models import is_model_class
from raftstate.models.codec.type_notes import Noted, split, with_noted_parts
from raftstate.models.codec.typed import hints_of, native_type, sketch_of

Schema = dict[str, Any]

FORMATS: dict[str, Any] = {
    "date-time": datetime,
    "date": date,
    "time": time,
    "duration": timedelta,
    "uuid": UUID,
    "decimal": Decimal,
    "base64": bytes,
}
"""The types that JSON holds as text, by the `format` of their schema."""
_ALSO_BY_PYDANTIC = {timedelta: "[+-]?P", time: r"\d\d:\d\d", datetime: r"\d{4}-\d\d-\d\d[Tt ]"}
_NEVER_TEXT = (datetime, UUID, bytes)
"""The codec has these as they are, so `as_type` takes no text for them."""


def schema_of_class(kind: Any) -> Schema:
    """Return the JSON Schema of a type. Parts that have none accept everything.

    Raises TypeError if `as_type` does not support one of its classes.
    """
    defs: dict[str, Schema] = {}
    return {**_schema(kind, defs), "$defs": defs}


def _schema(hint: Any, defs: dict[str, Schema]) -> Schema:
    origin = get_origin(hint)
    args = get_args(hint)
    for format, kind in FORMATS.items():
        if hint is kind:
            return {"type": ["string", "number"] if kind is Decimal else "string", "format": format}
    if origin in UNIONS:
        return {"anyOf": [_schema(each, defs) for each in args]}
    if origin is list and args:
        return {"type": "array", "items": _schema(args[0], defs)}
    if origin is dict and args:
        return {"type": "object", "additionalProperties": _schema(args[1], defs)}
    name = re.sub(r"\W+", "_", repr(hint))  # with the modules, since two classes may have one name
    if _has_named_fields(origin or hint):
        if name not in defs:
            defs[name] = {}  # a class may name itself
            defs[name] = _schema_of_fields(hint, defs)
        return {"$ref": f"#/$defs/{name}"}
    try:
        schema = _foreign_schema(hint, f"#/$defs/{name}.{{name}}")
    except (TypeError, RuntimeError):  # Pydantic's errors, too
        return {}
    found = schema.pop("$defs", {})
    for each in (schema, *found.values()):
        each.pop("description", None)  # a new docstring is no new type
        if "properties" in each:
            each.setdefault("additionalProperties", False)
    defs |= {f"{name}.{key}": each for key, each in found.items()}
    return schema


def _foreign_schema(hint: Any, refs: str) -> Schema:
    """Return the schema that Pydantic or msgspec makes. `refs`: the form of its references."""
    if is_model_class(hint):
        return dict(hint.model_json_schema(by_alias=False, ref_template=refs.format(name="{model}")))
    return msgspec.json.schema(hint, schema_hook=lambda _: {"title": "any"}, ref_template=refs)


def _has_named_fields(kind: Any) -> bool:
    return is_record_class(kind) and not (
        issubclass(kind, msgspec.Struct) and kind.__struct_config__.array_like
    )


def _schema_of_fields(hint: Any, defs: dict[str, Schema]) -> Schema:
    kind = get_origin(hint) or hint
    hints = hints_of(hint)
    properties = {field.key: _schema(hints[field.name].hint, defs) for field in fields_of(kind)}
    required = [field.key for field in fields_of(kind) if field.is_required]
    config = kind.__struct_config__ if issubclass(kind, msgspec.Struct) else None
    if config is not None and config.tag is not None:
        properties[str(config.tag_field)] = {"const": config.tag}
        required.append(str(config.tag_field))
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def from_json(data: Any, hint: Any) -> Any:
    """Convert the texts in JSON data to datetimes, UUIDs, bytes and int keys, where the type wants these."""
    if type(data) is Noted:
        if data.note.is_of_class and all(each.name for each in data.note.parts.values()):
            return data  # a stored instance has no such texts
        parts = from_json(with_noted_parts(data), hint)
        if type(parts) is dict:
            return Noted({key: split(each)[0] for key, each in parts.items()}, data.note)
        return Noted([split(each)[0] for each in parts] if type(parts) is list else parts, data.note)
    hint = unwrap_hint(hint)
    origin = get_origin(hint)
    args = get_args(hint)
    kind = origin or hint
    if origin is Annotated:
        return from_json(data, args[0])
    if origin in UNIONS:
        return _from_json_to_one_of(data, hint)
    if isinstance(data, str) and hint in _NEVER_TEXT:
        return _try_from_text(data, hint)
    if isinstance(data, str) and hint in (time, timedelta):
        with suppress(msgspec.ValidationError):
            return msgspec.to_builtins(from_text(data, hint))
    if isinstance(data, list) and (is_named_tuple(kind) or is_record_class(kind)):
        positions = [each.hint for each in hints_of(hint).values()]
        tags = [Any] if getattr(getattr(kind, "__struct_config__", None), "tag", None) is not None else []
        return [*map(from_json, data, chain(tags, positions, repeat(Any)))]
    if isinstance(data, list) and args:
        is_fixed = origin is tuple and args[-1] is not ... and len(args) == len(data)
        return [from_json(each, args[position if is_fixed else 0]) for position, each in enumerate(data)]
    if isinstance(data, dict) and is_typed_dict(kind):
        hints = {name: each.hint for name, each in hints_of(hint).items()}
    elif isinstance(data, dict) and is_record_class(kind):
        hints = {field.key: hints_of(hint)[field.name].hint for field in fields_of(kind)}
    elif isinstance(data, dict) and len(args) == 2 and isinstance(kind, type) and issubclass(kind, Mapping):
        keys = unwrap_hint(args[0])
        if isinstance(keys, enum.EnumType) and issubclass(keys, int):
            keys = int
        has_text = keys is int or keys in _NEVER_TEXT
        return {
            _try_from_text(key, keys) if has_text and isinstance(key, str) else key: from_json(each, args[1])
            for key, each in data.items()
        }
    else:
        return data
    return {key: from_json(each, hints.get(key)) for key, each in data.items()}


def _from_json_to_one_of(data: Any, union: Any) -> Any:
    """Leave data that fits as it is: a member may want the text that another one would read as bytes."""
    if not isinstance(data, str | list | dict):
        return data
    for member in (Any, *members_of(union)):
        with suppress(msgspec.ValidationError):
            converted = from_json(data, member)
            sketch_of(native_type(union), converted)
            return converted
    return data


def from_text(text: str, kind: Any) -> Any:
    """Return the value for a text in one of the `FORMATS`. Raises `msgspec.ValidationError`.

    RFC 3339 and Pydantic allow more than msgspec: durations in weeks, months and years. Pydantic also takes
    times without seconds, which a browser's form sends.
    """
    try:
        return msgspec.convert(text, kind, strict=kind is not int)
    except msgspec.ValidationError:
        if kind in _ALSO_BY_PYDANTIC and re.match(_ALSO_BY_PYDANTIC[kind], text):
            from pydantic import TypeAdapter

            with suppress(ValueError):
                return TypeAdapter(kind).validate_python(text)
        raise


def _try_from_text(text: str, kind: Any) -> Any:
    try:
        return from_text(text, kind)
    except msgspec.ValidationError:  # `as_type` refuses the text, and says where it is
        return text
