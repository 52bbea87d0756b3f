"""Checks an agent's data: by the program's class, or by a JSON Schema.

A schema is stored with the agent, so that programs without the class check, too. For a class it is derived,
and knows the fields and their types, but not the class's own validators.
"""

from __future__ import annotations

import json
import re
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

import msgspec

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models.base.arguments import check_bytes
from raftstate.models.codec import codec
from raftstate.models.codec.fields import fields, is_record
from raftstate.models.codec.note_bytes import apart
from raftstate.models.codec.plain import DIRECT, is_saved_alike
from raftstate.models.codec.pydantic_models import by_names, is_model, is_model_class
from raftstate.models.codec.schemas import FORMATS, from_json, from_text, schema_of_class
from raftstate.models.codec.type_notes import Note, Noted, after_change, split, with_noted_parts
from raftstate.models.codec.typed import AmbiguousError, as_type
from raftstate.models.codec.unions import check_members

DATA_BYTES_MAX = 256_000
"""The limit of encoded data. A hand-over writes data five times, and etcd accepts 1.5 MB per request."""


def encode_data(data: object, *, has_class: bool) -> bytes:
    """Encode data. Raises InvalidArgumentError. `has_class`: whether a class will restore it."""
    raw = codec.encode(data, "data", as_fields=has_class)
    raw = apart(codec.add_notes(data, raw))[0] if has_class else raw
    advice = "Keep large data in a file or a conversation, and its name here"
    check_bytes("the agent's data would take", raw, DATA_BYTES_MAX, "data", advice)
    return raw


def is_class(kind: Any) -> bool:
    """Return whether the argument `type` is a Python type, not a schema or None."""
    return kind is not None and not isinstance(kind, Mapping)


def instance_of(data: object, kind: Any, refusals: Any = (TypeError, ValueError, AmbiguousError)) -> Any:
    """Return plain data as an instance of a class. Raises InvalidArgumentError in place of `refusals`."""
    try:
        check_members(data, kind)
        return as_type(from_json(data, kind), kind)
    except refusals as error:  # msgspec's, and those of `__post_init__`
        raise _invalid(kind, error) from error


def _invalid(kind: Any, why: object) -> InvalidArgumentError:
    name = kind.__name__ if isinstance(kind, type) else kind
    return InvalidArgumentError(f"the data is not a valid {name}: {why}", field="data")


def merge_data(old: object, sent: Any, given: object, kind: Any) -> object:
    """Return the agent's plain data after an event. All plain data may be `Noted`.

    `given`: the event's data as the sender gave it. `sent`: the same as plain data. `kind`: the argument
    `type`. Raises InvalidArgumentError for an instance that its own class would not restore.
    """
    plain, note = split(old)
    new, own = split(sent)
    after = sent
    # The class validates all fields again, unless it would refuse or change the old ones.
    name = note.name if note.name and is_class(kind) and not _is_stable(plain, note, kind) else ""
    if isinstance(given, dict) and isinstance(plain, dict):
        new = with_noted_parts(sent)
        new = by_names(kind, new) if is_class(kind) and is_model_class(kind) else new
        merged, kept = after_change(old, plain | {key: split(part)[0] for key, part in new.items()})
        parts = kept.parts | {key: split(part)[1] for key, part in new.items()}
        after = Noted(merged, Note(name, parts, [key for key in kept.detail if key not in new]))
    elif is_class(kind) and (is_record(given) or is_model(given)):
        codec.encode(given, "data", is_typed=True)
        after = sent if type(given) is (typing.get_origin(kind) or kind) else Noted(new, Note("", own.parts))
    if is_class(kind) and given is not None and type(sent) is Noted:
        # A sender may have changed an instance since its validation, so the new parts are checked as plain.
        new, changed = after_change(old, split(after)[0])
        with suppress(AmbiguousError):  # the notes of `after` decide that
            instance_of(Noted(new, Note(name, changed.parts)), kind, (TypeError, ValueError))
    return after


def _is_stable(plain: object, note: Note, kind: Any) -> bool:
    """Return whether the validators of a class accept stored data again, and leave them as they are."""
    try:
        return is_saved_alike(instance_of(Noted(plain, Note("", note.parts)), kind), plain)
    except InvalidArgumentError:
        return False


def check_and_encode(data: object, kind: Any, schema: bytes) -> bytes:
    """Return plain data as it is to be stored. A class fills in its defaults.

    Args:
        data: all of the agent's data.
        kind: the argument `type`. If it is a class, it alone decides.
        schema: the agent's schema; empty: none.

    Raises:
        InvalidArgumentError: the data does not fit.
        FailedPreconditionError: the schema has a bad `$ref`.
    """
    if is_class(kind):
        return _check_by_class(data, kind)
    if schema:
        _check_by_schema(split(data)[0], schema)
    return encode_data(split(data)[0], has_class=False)


def _check_by_class(data: object, kind: Any) -> bytes:
    instance = instance_of(data, kind)
    try:
        _run_attrs_validators(instance)
    except (TypeError, ValueError) as error:
        raise _invalid(kind, error.args[0] if error.args else error) from error
    raw = encode_data(instance, has_class=True)
    again = instance_of(codec.decode_noted(raw), kind)
    if not is_saved_alike(again, instance):
        raise _invalid(kind, f"{instance!r:.100} would come back as {again!r:.100}")
    return raw


def _run_attrs_validators(value: Any) -> None:
    """Run attrs' validators, recursively. attrs runs them in `__init__`, which the codec bypasses."""
    for each in getattr(type(value), "__attrs_attrs__", ()):
        if each.validator is not None and hasattr(value, each.name):
            each.validator(value, each, getattr(value, each.name))
    parts = dict(fields(value)) if is_record(value) else value
    if isinstance(parts, dict | list | tuple | set | frozenset):
        for part in parts.values() if isinstance(parts, dict) else parts:
            if type(part) not in DIRECT:
                _run_attrs_validators(part)


def _check_by_schema(data: object, schema: bytes) -> None:
    validator = validator_of(schema)
    from jsonschema.exceptions import best_match
    from referencing.exceptions import Unresolvable

    try:
        error = best_match(validator.iter_errors(msgspec.to_builtins(data, str_keys=True)))
    except Unresolvable as unknown:
        raise FailedPreconditionError(
            f"the agent's schema refers to {unknown.ref!r:.200}, which is not in it; put that under $defs"
        ) from None
    except re.error as unknown:
        raise FailedPreconditionError(
            f"the agent's schema has the pattern {unknown.pattern!r:.200}, which is not valid here: {unknown}"
        ) from None
    except RecursionError:
        raise FailedPreconditionError(
            "the agent's schema refers to itself without end, or the data is nested too deeply for it"
        ) from None
    if error is not None:
        raise InvalidArgumentError(
            f"the data does not fit the agent's schema: {error.message:.300} - at `{error.json_path}`",
            field="data",
        )


@lru_cache(maxsize=128)
def validator_of(schema: bytes) -> Any:
    """Return jsonschema's validator for a schema. Raises as `schema_of`."""
    import jsonschema  # here, because it takes long
    import referencing

    parsed = json.loads(schema)
    kind = jsonschema.Draft202012Validator
    if isinstance(parsed.get("$schema"), str):
        kind = jsonschema.validators.validator_for(parsed, kind)
    patterns = jsonschema.FormatChecker(formats=())
    patterns.checks("regex", raises=re.error)(lambda text: not isinstance(text, str) or bool(matcher(text)))
    try:
        kind.check_schema(parsed, format_checker=patterns)
    except jsonschema.SchemaError as error:
        raise InvalidArgumentError(f"type is no valid JSON Schema: {error.message}", field="type") from None
    formats = jsonschema.FormatChecker(formats=())
    for name, python_type in FORMATS.items():
        formats.checks(name, raises=msgspec.ValidationError)(partial(_has_format, python_type))
    parsed.pop("$schema", None)  # a reference to the root would bring jsonschema's own class back
    # With a registry of its own, it never fetches what a schema refers to.
    return with_patterns(kind)(parsed, registry=referencing.Registry(), format_checker=formats)


def _has_format(kind: Any, value: object) -> bool:
    return not isinstance(value, str) or from_text(value, kind) is not None


def schema_of(kind: Any) -> bytes | None:
    """Return the schema for the argument `type`, as JSON. None: no type is given.

    Raises InvalidArgumentError.
    """
    if kind is None:
        return None
    if not isinstance(kind, Mapping):
        if not isinstance(kind, type) and typing.get_origin(kind) is None:
            raise InvalidArgumentError(
                f"type must be a class, or a JSON Schema as a dict; got {kind!r:.80}", field="type"
            )
        return _derive_schema(kind)
    try:
        schema = json.dumps(dict(kind), sort_keys=True).encode()
    except (TypeError, ValueError) as error:
        raise InvalidArgumentError(f"type is no valid JSON Schema: {error}", field="type") from None
    validator_of(schema)
    return schema


@lru_cache(maxsize=128)
def _derive_schema(kind: Any) -> bytes:
    try:
        return msgspec.json.encode(schema_of_class(kind), order="sorted")
    except TypeError as error:
        raise InvalidArgumentError(f"{kind} can't be the type of an agent: {error}", field="type") from None


# ---- matching a schema's patterns as Pydantic does
#
# Python's `re` lacks classes such as \p{L}, and its `$` also matches before a final line feed. Pydantic's
# engine lacks look-arounds and back-references, so `re` gets the patterns that have these.


@lru_cache(maxsize=512)
def matcher(pattern: str) -> Callable[[str], object]:
    """Return a function that says whether a text has a match. Raises `re.error`."""
    from pydantic_core import SchemaError, SchemaValidator, core_schema  # slow, and few schemas need it

    try:
        return SchemaValidator(core_schema.str_schema(pattern=pattern)).isinstance_python
    except SchemaError:
        return re.compile(re.sub(r"\(\?<(?=\w)", "(?P<", pattern)).search


def with_patterns(kind: Any) -> Any:
    """Return a validator class of jsonschema that matches by `matcher`."""
    from jsonschema import ValidationError, validators

    def pattern(_validator: Any, wanted: str, value: object, _schema: Any) -> Iterator[Any]:
        if isinstance(value, str) and not matcher(wanted)(value):
            yield ValidationError(f"{value!r} does not match {wanted!r}")

    names = kind.VALIDATORS.keys() & {"patternProperties", "additionalProperties", "unevaluatedProperties"}
    keywords = {name: partial(_by_names, name, kind.VALIDATORS[name]) for name in names}
    return validators.extend(kind, keywords | {"pattern": pattern})


def _by_names(keyword: str, check: Any, validator: Any, _wanted: Any, value: Any, schema: Any) -> Any:
    """Run jsonschema's own check, with the names that match in place of the patterns."""
    patterns = schema.get("patternProperties")
    if isinstance(value, dict) and patterns:
        found = {name: [part for text, part in patterns.items() if matcher(text)(name)] for name in value}
        exact = {rf"^{re.escape(name)}\Z": {"allOf": parts} for name, parts in found.items() if parts}
        schema = {**schema, "patternProperties": exact}
    return check(validator, schema[keyword], value, schema)
