"""Stores a value's `type_notes` inside its MessagePack, where a plain decoder doesn't notice them.

The notes go into the value's first map, as an extra first entry. That entry has the same key as the second
one, and a decoder keeps only the last entry of a key. So `{"a": 1}` is stored as `{"a": <notes>, "a": 1}`,
and any decoder reads the same plain data. The notes are encrypted and copied with the value, and are gone
once a program writes the value anew.

A value without a map, such as a NamedTuple of numbers, has no such place. In memory, its notes come before
it. That is not one MessagePack value, so `apart` splits them off before the value is stored.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec
from xxhash import xxh3_64_digest

from raftstate.models.codec.type_notes import Note

MARK = b"\xc1notes"
"""The prefix of encoded notes. No valid MessagePack begins with its first byte, 0xC1."""
_LONG = struct.Struct(">BI")
"""The long header of an array or a map: its first byte, and its length."""
_LONG_ARRAY = 0xDD
_LONG_MAP = 0xDF
_HEADER_BYTES = {0xDE: 3, _LONG_MAP: 5}
"""The size of a map's header, by its first byte. The header of a short map has one byte."""
_MAPS = {*range(0x81, 0x90), 0xDE, _LONG_MAP}
"""The bytes with which a map begins, except for the short form of an empty one."""
_ARRAYS = {*range(0x91, 0xA0), 0xDC, _LONG_ARRAY}
"""The same for an array."""
_ITEMS = msgspec.msgpack.Decoder(list[msgspec.Raw])
_ENTRIES = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw])
_NOTE = msgspec.msgpack.Decoder(Note)
_encode = msgspec.msgpack.Encoder().encode


def with_note(plain: bytes, note: Note | msgspec.Raw | None) -> bytes:
    """Return an encoded value with its note."""
    if note is None:
        return plain
    marked = MARK + _encode(note)
    if (found := _first_map(plain)) is None:
        return MARK + _encode([marked, plain])
    at, raw_map = found
    entries = _ENTRIES.decode(raw_map)
    extra_entry = _encode(next(iter(entries))) + _encode(marked)
    entries_at = at + _HEADER_BYTES.get(plain[at], 1)
    return plain[:at] + _LONG.pack(_LONG_MAP, len(entries) + 1) + extra_entry + plain[entries_at:]


def note_in(raw: bytes) -> Note | None:
    """Return the note of an encoded value."""
    _, note = _remove(raw)
    return _NOTE.decode(note) if note else None


def detach(raw: bytes) -> tuple[bytes, bytes]:
    """Split an encoded value into its plain form, and its notes with a checksum (empty if it has none)."""
    plain, note = _remove(raw)
    return plain, (_encode(xxh3_64_digest(plain + note) + note) if note else b"")


def attach(plain: bytes, notes: bytes) -> bytes:
    """Undo `detach` or `apart`.

    Notes whose checksum does not fit belong to another value, and are ignored.
    """
    content = msgspec.msgpack.decode(notes, type=bytes) if notes else b""
    checksum = content[:8]
    note = content[8:]
    return with_note(plain, msgspec.Raw(note)) if note and checksum == xxh3_64_digest(plain + note) else plain


def apart(raw: bytes) -> tuple[bytes, bytes]:
    """Return the bytes to store as the value, and the notes to store in a row of their own.

    The notes are empty if the value has none, or if it holds them in a map.
    """
    return detach(raw) if raw[: len(MARK)] == MARK else (raw, b"")


def may_have_notes_apart(plain: bytes) -> bool:
    """Return whether to look for notes beside a stored value. None, False and True never need any."""
    return plain not in (b"\xc0", b"\xc2", b"\xc3") and _first_map(plain) is None


def _remove(raw: bytes) -> tuple[bytes, bytes]:
    """Undo `with_note`. Return the plain value and its encoded note, which is empty if it has none."""
    if raw[: len(MARK)] == MARK:
        marked, plain = msgspec.msgpack.decode(raw[len(MARK) :])
        return plain, marked[len(MARK) :]
    at, found = (_first_map(raw) if MARK in raw else None) or (0, b"")
    if not found or raw[at] != _LONG_MAP:
        return raw, b""
    entries = _ENTRIES.decode(found)
    if len(entries) == _LONG.unpack_from(found)[1]:  # no key is there twice
        return raw, b""
    # Read the map as an array of keys and values, which keeps the extra entry.
    items = _ITEMS.decode(_LONG.pack(_LONG_ARRAY, 2 * len(entries) + 2) + memoryview(found)[_LONG.size :])
    marked = msgspec.msgpack.decode(items[1])
    return raw[:at] + _encode(entries) + raw[at + len(found) :], marked[len(MARK) :]


def _first_map(raw: Any, at: int = 0) -> tuple[int, Any] | None:
    """Return the offset and the bytes of the first map that has entries; None if there is none.

    This searches nested arrays, too. `at` is the offset of `raw` in the whole value.
    """
    if (first := memoryview(raw)[0]) in _MAPS:
        return at, raw
    items = _ITEMS.decode(raw) if first in _ARRAYS else []
    at += len(raw) - sum(map(len, items))  # skip the array's header
    for item in items:
        if (found := _first_map(item, at)) is not None:
            return found
        at += len(item)
    return None
