"""Looks into serialized messages without parsing them."""

from __future__ import annotations

from typing import Any

from google.protobuf.message import DecodeError

from raftstate.server.machine.limits import TXN_OPERATIONS_MAX

ELEMENTS_MAX = 16 * TXN_OPERATIONS_MAX
"""No valid request has more. Parsing millions would hold the loop for longer than followers wait."""

# The wire types of etcd's messages.
VARINT = 0
LENGTH_DELIMITED = 2

_SHIFTS = range(0, 70, 7)


def read_varint(raw: bytes, at: int) -> tuple[int, int]:
    """Return the number at a position, and the position after it. Raises `DecodeError`."""
    number = 0
    for shift in _SHIFTS:
        if at >= len(raw):
            break
        byte = raw[at]
        number = number | (byte & 0x7F) << shift
        at = at + 1
        if not byte & 0x80:
            return number, at
    raise DecodeError("a number has no end")


def has_too_many_fields(descriptor: Any, raw: bytes) -> bool:
    """Return whether a message has over `ELEMENTS_MAX` fields at all depths. Raises `DecodeError`."""
    messages = [(descriptor, 0, len(raw))]
    count = 0
    while messages:
        descriptor, at, end = messages.pop()
        while at < end and count <= ELEMENTS_MAX:
            tag, at = read_varint(raw, at)
            number, at = read_varint(raw, at)
            count += 1
            if tag & 7 == LENGTH_DELIMITED:
                field = descriptor.fields_by_number.get(tag >> 3 & 0xFFFF)
                if field is not None and field.message_type is not None:
                    messages.append((field.message_type, at, at + number))
                at += number
            elif tag & 7 != VARINT:
                raise DecodeError("a field has an unknown type")
    return count > ELEMENTS_MAX
