"""Stores typed values as JSON, which other languages can read and write.

The rules are those of a job's values, but JSON has no place for notes. So a value is read as data from
outside, and is refused unless it comes back equal that way.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping
from enum import Enum
from itertools import repeat
from typing import Any, get_args, get_origin

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.fields import fields, is_record
from raftstate.models.codec.hints import is_typed_dict, members_of
from raftstate.models.codec.plain import DIRECT, UnsupportedError
from raftstate.models.codec.pydantic_models import is_model, values_of
from raftstate.models.codec.round_trip import compare
from raftstate.models.codec.shapes import shape_of
from raftstate.models.codec.type_notes import split, with_zones
from raftstate.models.codec.typed import has_fields, hints_of


class JsonValues:
    """The values of one type. Raises `InvalidArgumentError` if they can't be stored."""

    def __init__(self, hint: Any) -> None:
        self._shape = shape_of(hint, "a value")
        self._hint = hint

    def encode(self, value: object, what: str) -> bytes:
        """Return the JSON of a value. `InvalidArgumentError` names `what`."""
        plain = split(with_zones(codec.decode_noted(self._shape.encode(value, what))))[0]
        try:
            raw = msgspec.json.encode(plain)
            compare(value, self.decode(raw, "its JSON"), what)
        except UnsupportedError as error:
            raise InvalidArgumentError(str(error), field="value") from None
        except (InvalidArgumentError, TypeError) as error:
            raise InvalidArgumentError(f"can't save {what}: {error}", field="value") from None
        return raw

    def decode(self, raw: bytes, what: str) -> Any:
        """Return the value of some JSON. `InvalidArgumentError` names `what`."""
        try:
            plain = msgspec.json.decode(raw)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidArgumentError(f"{what} is not JSON: {error}") from None
        value = self._shape.convert(plain, what)
        path = _wrong_int(value, self._hint)
        if path is not None:
            raise InvalidArgumentError(f"{what} has a number or a bool that is not an int - at `${path}`")
        return value

    def is_frozen(self, value: object) -> bool:
        """Return whether no part of a decoded value can change. A hash alone doesn't show that."""
        if not isinstance(value, Hashable) or getattr(value, "__pydantic_private__", None):
            return False
        if isinstance(value, tuple | frozenset):
            return all(map(self.is_frozen, value))
        if isinstance(value, Enum) or not (is_model(value) or is_record(value)):
            return value is None or type(value).__hash__ is not object.__hash__
        parts = values_of(value) if is_model(value) else dict(fields(value))
        return all(self.is_frozen(part) and not _can_set(value, name, part) for name, part in parts.items())


def _can_set(value: object, name: str, part: object) -> bool:
    """Each library marks its frozen classes in another way, but all of them refuse an assignment."""
    try:
        setattr(value, name, part)
    except (AttributeError, TypeError, ValueError):
        return False
    return True


def _wrong_int(value: Any, hint: Any) -> str | None:
    """Return the path to a float or a bool in the place of an int, if there is one.

    The codec lets these pass, because a job must get back whatever it has stored. Here, people write values.
    """
    kind = type(value)
    if kind in (float, bool):
        members = members_of(hint)
        return "" if int in members and all(each in (int, str, type(None)) for each in members) else None
    for name, part, its_hint in () if kind in DIRECT else _parts(value, hint):
        path = _wrong_int(part, its_hint)
        if path is not None:
            return name + path
    return None


def _parts(value: Any, hint: Any) -> Iterator[tuple[str, object, Any]]:
    """Yield the path, the value and the type of each part. Pydantic's models check their own."""
    members = [each for each in members_of(hint) if each is not type(None)]
    if has_fields(type(value)):
        members = [each for each in members if (get_origin(each) or each) is type(value)]
    for member in members if len(members) == 1 else ():  # of several, any may have taken the value
        kind = get_origin(member) or member
        args = get_args(member)
        if is_typed_dict(kind):
            if type(value) is dict and value.keys() <= (hints := hints_of(member)).keys():
                yield from ((f"[{key!r}]", part, hints[key].hint) for key, part in value.items())
        elif kind is type(value) and has_fields(kind) and not is_model(value):
            yield from (
                (f".{name}", getattr(value, name, None), it.hint) for name, it in hints_of(member).items()
            )
        elif args and isinstance(kind, type) and isinstance(value, kind):
            if isinstance(value, Mapping):
                yield from ((f"[{key!r}]", part, args[-1]) for key, part in value.items())
            elif isinstance(value, Collection):
                types = args if kind is tuple and args[-1] is not ... else repeat(args[0])
                yield from ((f"[{at}]", *each) for at, each in enumerate(zip(value, types, strict=False)))
