"""Makes a form for the values of a JSON Schema, and reads a value from that form.

A simple value gets one input, and an object gets one for each field. All else is typed as JSON.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from raftstate.errors import InvalidArgumentError
from raftstate.ui.arguments import Input, from_json

Schema = dict[str, Any]

PREFIX = "data."
"""The names of the inputs begin with this."""
_DEPTH_MAX, _FIELDS_MAX = 4, 30
_NULLS = {"type": "null"}, {"enum": [None]}
_EXAMPLES = {"string": "", "integer": 0, "number": 0, "boolean": False}
_FORMAT_EXAMPLES = {
    "date-time": "2030-01-31T12:00:00Z",
    "date": "2030-01-31",
    "time": "12:00:00",
    "duration": "PT90S",
    "decimal": "9.95",
}


class _Field(NamedTuple):
    """`name`: empty for the whole value. `schema`: without null, which `takes_null` stands for."""

    name: str
    schema: Schema
    is_required: bool
    takes_null: bool


def is_yes_or_no(schema: Schema | None) -> bool:
    """Return whether the buttons Yes and No can answer a question with this schema."""
    return schema is None or _types(_resolve(schema, schema)[0]) in ([], ["boolean"])


def is_open(schema: Schema | None) -> bool:
    """Return whether a schema has values besides true and false."""
    return schema is None or _types(_resolve(schema, schema)[0]) != ["boolean"]


def inputs_for(schema: Schema) -> list[Input]:
    """Return the inputs of the form."""
    return [_input(each, schema) for each in _fields(schema)]


def value_in(form: Mapping[str, str], schema: Schema) -> Any:
    """Return the value that a person has typed. An empty field is left out, so that its default applies."""
    value = {}
    for field in _fields(schema):
        kind, text = _input(field, schema).kind, form.get(PREFIX + field.name)
        what = f"the field {field.name!r:.80}" if field.name else "the answer"
        if text is not None:
            value[field.name] = text if kind in ("line", "text") else _parse_input(text, kind, what)
        elif field.is_required and (field.takes_null or kind in ("line", "text")):
            value[field.name] = None if field.takes_null else ""
    return value if _has_fields(_resolve(schema, schema)[0]) else value.get("")


def _parse_input(text: str, kind: str, what: str) -> Any:
    if kind != "number":
        return from_json(text, what)
    try:  # a browser sends numbers that JSON lacks, such as .5 and 007
        number = float(text) if set(text) & set(".eE") else int(text)
        json.dumps(number, allow_nan=False)
    except ValueError:
        raise InvalidArgumentError(f"{what} must be a number, got {text!r:.80}", field="data") from None
    return number


def _has_fields(schema: Schema) -> bool:
    fields = schema.get("properties")
    return isinstance(fields, dict) and 0 < len(fields) <= _FIELDS_MAX and "" not in fields


def _fields(root: Schema) -> list[_Field]:
    schema, takes_null = _resolve(root, root)
    if not _has_fields(schema):
        return [_Field("", schema, True, takes_null)]
    fields, required, aliases = [], list(_list_at(schema, "required")), list[str]()
    for rule in _list_at(schema, "allOf"):  # a model's required field takes any of its aliases, or its name
        names = [name for each in _list_at(rule, "anyOf") for name in _list_at(each, "required")]
        required, aliases = required + names[-1:], aliases + names[:-1]
    for name, each in schema["properties"].items():
        if name not in aliases:
            inner, takes_null = _resolve(each, root)
            fields.append(_Field(name, inner, name in required, takes_null))
    return fields


def _input(field: _Field, root: Schema) -> Input:
    schema, name, types = field.schema, PREFIX + field.name, _types(field.schema)
    is_required = field.is_required and not field.takes_null
    label = (field.name or "The answer") + ("" if is_required else " (optional)")
    if values := _choices(schema):
        words = {"true": "yes", "false": "no"}
        texts = [json.dumps(each, ensure_ascii=False) for each in values]
        shown = [
            value if isinstance(value, str) else words.get(text, text)
            for value, text in zip(values, texts, strict=True)
        ]
        return Input(name, label, "choice", is_required, choices=tuple(zip(texts, shown, strict=True)))
    if "string" in types and ("format" in schema or types == ["string"]):
        example = _FORMAT_EXAMPLES.get(str(schema.get("format")), "")
        is_line = field.name or "format" in schema
        return Input(name, label, "line" if is_line else "text", is_required and "format" in schema, example)
    if types in (["integer"], ["number"]):
        return Input(name, label, "number", is_required)
    example = json.dumps(_example(schema, root, _DEPTH_MAX), ensure_ascii=False, indent=2)
    return Input(name, f"{label}, as JSON", "json", is_required, example)


def _example(given: object, root: Schema, depth: int) -> Any:
    schema = _resolve(given, root)[0]
    if not depth:
        return None
    if values := _choices(schema):
        return values[0]
    if members := _list_at(schema, "anyOf"):
        return _example(members[0], root, depth - 1)
    if _has_fields(schema):
        return {name: _example(each, root, depth - 1) for name, each in schema["properties"].items()}
    kind = next(iter(_types(schema)), "null")
    if kind == "array":
        return [
            _example(each, root, depth - 1)
            for each in _list_at(schema, "prefixItems") or [schema.get("items")]
        ]
    return {} if kind == "object" else _FORMAT_EXAMPLES.get(str(schema.get("format")), _EXAMPLES.get(kind))


def _resolve(given: object, root: Schema) -> tuple[Schema, bool]:
    """Return a schema without its reference and its null, and whether it takes null."""
    schema, takes_null = given if isinstance(given, dict) else {}, False
    for _ in range(_DEPTH_MAX):
        members = [each for each in _list_at(schema, "anyOf") if each not in _NULLS]
        takes_null |= len(members) < len(_list_at(schema, "anyOf"))
        if "$ref" in schema and isinstance(defs := root.get("$defs"), dict):
            inner = defs.get(str(schema["$ref"]).removeprefix("#/$defs/"))
        elif len(members) == 1:
            inner = members[0]
        else:
            break
        schema = inner if isinstance(inner, dict) else {}
    return schema, takes_null


def _types(schema: Schema) -> list[str]:
    """Return the kinds of values that a schema names; none if it takes everything."""
    kind = schema.get("type")
    named = [kind] if isinstance(kind, str) else [*map(str, _list_at(schema, "type"))]
    return named or [each for each in ("enum", "const", "anyOf", "oneOf", "properties") if each in schema]


def _choices(schema: Schema) -> list[Any]:
    if "const" in schema:
        return [schema["const"]]
    return _list_at(schema, "enum") or ([True, False] if _types(schema) == ["boolean"] else [])


def _list_at(schema: object, key: str) -> list[Any]:
    found = schema.get(key) if isinstance(schema, dict) else None
    return found if isinstance(found, list) else []
