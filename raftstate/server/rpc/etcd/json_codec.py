"""Converts between etcd's JSON and serialized messages.

protobuf's own converter doesn't fit. It takes malformed base64 and unknown enum values in silence, so a
typing error would write another key. And it converts an answer in one piece, which may take seconds.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftstate.errors import InvalidArgumentError
from raftstate.server.rpc.etcd.conversion import signed
from raftstate.server.rpc.etcd.wire import ELEMENTS_MAX, read_varint

DEPTH_MAX = 100
"""The same as for protobuf."""
_PIECE_BYTES = 192 << 10
"""A long value is converted in pieces. This is a multiple of three, so base64 pads only the last one."""
_SPACE = re.compile(r"\s*")
_DECODER = json.JSONDecoder()


class _Field(NamedTuple):
    name: str
    kind: int
    is_repeated: bool
    message: Any
    """The descriptor of its message; None: it is a scalar."""
    enum: dict[int, str]


@cache
def _fields(descriptor: Any) -> dict[int | str, _Field]:
    """Return a message's fields by number, by name, and by name in camel case."""
    fields: dict[int | str, _Field] = {}
    empty = GetMessageClass(descriptor)()
    for each in descriptor.fields:
        field = _Field(
            each.name,
            each.type,
            hasattr(getattr(empty, each.name), "append"),  # descriptors say this differently in each version
            each.message_type,
            {value.number: value.name for value in each.enum_type.values} if each.enum_type else {},
        )
        fields |= {each.number: field, each.name: field, each.json_name: field}
    return fields


def parse(kind: type[Message], body: bytes | bytearray) -> list[bytes]:
    """Return the requests in a body, serialized. As in etcd, unknown fields are ignored.

    Raises `InvalidArgumentError`.
    """
    if sum(map(body.count, b"{[,")) > ELEMENTS_MAX:
        raise InvalidArgumentError(f"the request has more than {ELEMENTS_MAX:,} elements of JSON")
    requests = []
    at = 0
    try:
        text = body.decode("utf-8-sig").strip() or "{}"
        while at < len(text):
            content, at = _DECODER.raw_decode(text, at)
            request = kind()
            _fill(request, content, 0)
            requests.append(request.SerializeToString())
            space = _SPACE.match(text, at)
            at = space.end() if space else at
    except RecursionError as error:
        raise InvalidArgumentError("the request is nested too deeply") from error
    except (ValueError, TypeError) as error:
        raise InvalidArgumentError(f"the request is malformed: {error}") from error
    return requests


def _fill(message: Message, content: object, depth: int) -> None:
    if depth > DEPTH_MAX:
        raise RecursionError
    if not isinstance(content, dict):
        raise TypeError("expected an object")
    message.SetInParent()
    fields = _fields(message.DESCRIPTOR)
    for name, value in content.items():
        if name in fields and value is not None:
            try:
                _set(message, fields[name], value, depth + 1)
            except (ValueError, TypeError) as error:
                raise ValueError(f"{name}: {str(error)[:200]}") from error


def _set(message: Message, field: _Field, value: object, depth: int) -> None:
    if not field.is_repeated and field.message:
        _fill(getattr(message, field.name), value, depth)
    elif not field.is_repeated:
        setattr(message, field.name, _parse_scalar(field, value))
    elif not isinstance(value, list):
        raise TypeError("expected a list")
    elif field.message:
        for each in value:
            _fill(getattr(message, field.name).add(), each, depth)
    else:
        getattr(message, field.name).extend([_parse_scalar(field, each) for each in value])


def _parse_scalar(field: _Field, value: Any) -> object:
    if field.kind == FieldDescriptor.TYPE_BYTES:
        try:
            return base64.b64decode(value.replace("\n", "").replace("\r", ""), b"-_", validate=True)
        except (ValueError, AttributeError):
            raise ValueError("expected a string in base64") from None
    if field.kind == FieldDescriptor.TYPE_STRING:
        return value
    if field.kind == FieldDescriptor.TYPE_BOOL:
        if not isinstance(value, bool):
            raise TypeError("expected true or false")
        return value
    if field.enum and isinstance(value, str):
        numbers = {name: number for number, name in field.enum.items()}
        if value not in numbers:
            raise ValueError(f"expected one of {', '.join(numbers)}")
        return numbers[value]
    if type(value) in (int, str) or (isinstance(value, float) and value.is_integer()):
        return int(value)
    raise TypeError("expected a whole number")


def encode(kind: type[Message], raw: bytes) -> Iterator[str]:
    """Yield the JSON of a serialized answer in small pieces. The items of each list must be adjacent."""
    return _encode(kind.DESCRIPTOR, raw, 0, len(raw))


def _encode(descriptor: Any, raw: bytes, at: int, end: int) -> Iterator[str]:
    fields = _fields(descriptor)
    text = "{"
    last = None
    while at < end:
        field = fields[raw[at] >> 3]  # the numbers in answers are below 16
        has_length = raw[at] & 7
        number, at = read_varint(raw, at + 1)
        if field is last:
            text += ","
        else:
            text += "" if last is None else "]," if last.is_repeated else ","
            text += f'"{field.name}":[' if field.is_repeated else f'"{field.name}":'
        last = field
        if field.message:
            yield text
            yield from _encode(field.message, raw, at, at + number)
            text = ""
        elif has_length and field.kind == FieldDescriptor.TYPE_STRING:
            text += json.dumps(raw[at : at + number].decode())
        elif has_length:
            text += '"'
            for start in range(at, at + number, _PIECE_BYTES):
                yield text + base64.b64encode(raw[start : min(start + _PIECE_BYTES, at + number)]).decode()
                text = ""
            text += '"'
        else:
            text += _encode_number(field, number)
        at += number if has_length else 0
    yield text + ("]}" if last is not None and last.is_repeated else "}")


def _encode_number(field: _Field, number: int) -> str:
    if field.kind == FieldDescriptor.TYPE_INT64:
        return f'"{signed(number)}"'
    if field.kind == FieldDescriptor.TYPE_BOOL:
        return "true"  # false is left out
    return f'"{field.enum.get(number, number)}"'
