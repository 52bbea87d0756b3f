"""Converts an error's attribute to plain data that name its types at every depth, and back.

An attribute has no annotation, so the codec alone would turn a list of enums into a list of strings. Here,
plain data stay as they are, and any other value becomes `{None: [its class, its content]}`. Only classes of
data are built, and none is imported.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any

from raftstate.models.base.failures import loaded_class, path_of
from raftstate.models.base.steps.http_parts import SECRET_HEADERS, Headers
from raftstate.models.codec import codec
from raftstate.models.codec.fields import fields, is_record_class, new_record
from raftstate.models.codec.plain import DIRECT
from raftstate.models.codec.pydantic_models import is_model_class

PackError = Callable[[Exception], bytes]


def pack(value: Any, pack_error: PackError) -> object:
    """Return a value as plain data. Raises an exception if it would not come back equal."""
    kind: Any = type(value)
    if kind in DIRECT:
        return value
    if kind is list:
        return [pack(each, pack_error) for each in value]
    if kind is dict and all(type(key) is str for key in value):
        return {key: pack(each, pack_error) for key, each in value.items()}
    if isinstance(value, Exception):
        return {None: ["", pack_error(value)]}
    if kind is Headers or (
        isinstance(value, Mapping) and SECRET_HEADERS & {str(key).lower() for key in value}
    ):
        raise ValueError("it has a secret header")
    content = _form_of(kind)[0](value)
    if _build(kind, content) != value and kind.__eq__ is not object.__eq__:
        raise ValueError(f"a {kind.__name__} would come back as another value")
    return {None: [path_of(kind), pack(content, pack_error)]}


def unpack(packed: Any, unpack_error: Callable[[bytes], Exception]) -> Any:
    """Return what was given to `pack`. Raises an exception if a class is not loaded, or has changed."""
    if isinstance(packed, list):
        return [unpack(each, unpack_error) for each in packed]
    if not isinstance(packed, dict):
        return packed
    if None not in packed:
        return {key: unpack(each, unpack_error) for key, each in packed.items()}
    path, content = packed[None]
    if not path:
        return unpack_error(content)
    if (kind := loaded_class(*path.split(":"))) is None:
        raise LookupError(f"the class {path} is not at the top of a module that this process has imported")
    return _build(kind, unpack(content, unpack_error))


def _build(kind: type, content: object) -> object:
    take_apart, build = _form_of(kind)
    value = build(content)
    if isinstance(content, dict) and not content.items() <= take_apart(value).items():
        raise ValueError(f"the class {kind.__name__} would drop or change a field")
    return value


def _form_of(kind: Any) -> tuple[Callable[[Any], Any], Callable[[Any], Any]]:
    """Return a function that gives the content of an instance, and one that builds an instance from it."""
    if issubclass(kind, Enum):
        return lambda member: member.value, kind
    if is_record_class(kind):
        return lambda record: dict(fields(record)), lambda content: new_record(kind, content, was_valid=True)
    if is_model_class(kind):  # by its state, since validators may change values
        return kind.__getstate__, lambda state: (model := kind.__new__(kind), model.__setstate__(state))[0]
    if hasattr(kind, "construct_from"):  # an object of Stripe's, without the API key that it carries
        return kind.to_dict, lambda content: kind.construct_from(content, None)
    if issubclass(kind, Mapping):
        return lambda mapping: [*map(list, mapping.items())], lambda pairs: kind(dict(pairs))
    if hasattr(kind, "_asdict"):
        return kind._asdict, lambda content: kind(**content)
    if issubclass(kind, list | tuple | set | frozenset):
        return list, kind
    if issubclass(kind, str | PurePath):
        return str, kind
    return _encode_scalar, lambda raw: codec.decode(raw, kind)


def _encode_scalar(value: object) -> bytes:
    return codec.add_zones(value, codec.encode(value, "it", as_fields=True))
