"""Classes and JSON: the schema of a class, and values that JSON can hold only as text.

msgspec describes single values. It refuses unions of dataclasses, and allows fields that a class lacks, so
classes with fields are described here, as `typed` reads them.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, get_args, get_origin
from uuid import UUID

import msgspec

from raftstate.models.fields import fields_of, is_record_class
from raftstate.models.pydantic_models import is_model_class
from raftstate.models.typed import UNIONS, hints_of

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
_NEVER_TEXT = (datetime, UUID, bytes)
"""The codec has these as they are, so `as_type` takes no text for them."""


def schema_of_class(kind: Any) -> Schema:
    """Return the JSON Schema of a type. Parts that have none accept everything.

    Raises TypeError if `as_type` does not support one of its classes.
    """
    defs: dict[str, Schema] = {}
    return {**_schema(kind, defs), "$defs": defs}


def _schema(hint: Any, defs: dict[str, Schema]) -> Schema:
    origin, args = get_origin(hint), get_args(hint)
    for format, kind in FORMATS.items():
        if hint is kind:
            return {"type": ["string", "number"] if kind is Decimal else "string", "format": format}
    if origin in UNIONS:
        return {"anyOf": [_schema(each, defs) for each in args]}
    if origin is list and args:
        return {"type": "array", "items": _schema(args[0], defs)}
    if origin is dict and args:
        return {"type": "object", "additionalProperties": _schema(args[1], defs)}
    if _has_named_fields(origin or hint):
        name = (origin or hint).__name__ + "".join(each for each in repr(args) if each.isalnum())
        if name not in defs:
            defs[name] = {}  # a class may name itself
            defs[name] = _schema_of_fields(hint, defs)
        return {"$ref": f"#/$defs/{name}"}
    try:
        schema: Schema = hint.model_json_schema(by_alias=False) if is_model_class(hint) else _of_msgspec(hint)
    except (TypeError, RuntimeError):  # Pydantic's errors, too
        return {}
    found = schema.pop("$defs", {})
    for each in (schema, *found.values()):
        each.pop("description", None)  # a new docstring is no new type
        if "properties" in each:
            each.setdefault("additionalProperties", False)
    defs |= found
    return schema


def _of_msgspec(hint: Any) -> Schema:
    return msgspec.json.schema(hint, schema_hook=lambda _: {"title": "any"})


def _has_named_fields(kind: Any) -> bool:
    return is_record_class(kind) and not (
        issubclass(kind, msgspec.Struct) and kind.__struct_config__.array_like
    )


def _schema_of_fields(hint: Any, defs: dict[str, Schema]) -> Schema:
    kind, hints = get_origin(hint) or hint, hints_of(hint)
    properties = {field.key: _schema(hints[field.name].hint, defs) for field in fields_of(kind)}
    required = [field.key for field in fields_of(kind) if field.is_required]
    if issubclass(kind, msgspec.Struct) and (config := kind.__struct_config__).tag is not None:
        properties[str(config.tag_field)] = {"const": config.tag}
        required.append(str(config.tag_field))
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def from_json(data: Any, hint: Any) -> Any:
    """Return data with datetimes, UUIDs and bytes where its type wants these, and it has their text."""
    origin, args = get_origin(hint), get_args(hint)
    if isinstance(data, str) and hint in _NEVER_TEXT:
        with suppress(msgspec.ValidationError):  # `as_type` refuses the text, and says where it is
            return msgspec.convert(data, hint)
    elif origin in UNIONS and str not in args:
        for member in args:
            data = from_json(data, member)
    elif isinstance(data, list) and origin in (list, set, frozenset) and args:
        return [from_json(each, args[0]) for each in data]
    elif isinstance(data, dict) and origin is dict and args:
        return {key: from_json(each, args[1]) for key, each in data.items()}
    elif isinstance(data, dict) and is_record_class(origin or hint):
        hints = {field.key: hints_of(hint)[field.name].hint for field in fields_of(origin or hint)}
        if data.keys() <= hints.keys() or issubclass(origin or hint, msgspec.Struct):
            return {key: from_json(each, hints.get(key)) for key, each in data.items()}
    return data
