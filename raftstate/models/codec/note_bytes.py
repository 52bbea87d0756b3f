"""Keeps a value's notes with its MessagePack, where earlier releases don't see them.

The notes stand in the value's first map, as an extra first entry. That entry has the key of the second one,
and a decoder keeps the last entry of a key. So every release reads the same plain data. The notes are
encrypted and copied with the value, and are gone once a program writes the value anew.

A value without a map, such as a NamedTuple of numbers, has no such place. In memory, its notes stand before
it. No release could read that, so `apart` splits them off before the value is stored.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec
from xxhash import xxh3_64_digest

from raftstate.models.codec.notes import Note

_MARK = b"\xc1notes"
"""Begins the notes. No MessagePack begins with its first byte."""
_BYTES = struct.Struct(">BI")
"""The long header of bytes (0xc6) or of a map (0xdf)."""
_MAPS, _ARRAYS = {*range(0x81, 0x90), 0xDE, 0xDF}, {*range(0x91, 0xA0), 0xDC, 0xDD}
_ITEMS = msgspec.msgpack.Decoder(list[msgspec.Raw])
_ENTRIES = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw])
_NOTE = msgspec.msgpack.Decoder(Note)
_encode = msgspec.msgpack.Encoder().encode


def with_note(plain: bytes, note: Note | None) -> bytes:
    """Return an encoded value with its note."""
    return plain if note is None else _insert(plain, _encode(note))


def note_in(raw: bytes) -> Note | None:
    """Return the note of an encoded value."""
    note = _remove(raw)[1]
    return _NOTE.decode(note) if note else None


def detach(raw: bytes) -> tuple[bytes, bytes]:
    """Return an encoded value without its notes, and these with a checksum. Empty: it has none."""
    plain, note = _remove(raw)
    return plain, note and _encode(xxh3_64_digest(plain + note) + note)


def attach(plain: bytes, notes: bytes) -> bytes:
    """Undo `detach` or `apart`. Notes of another value are ignored."""
    content = msgspec.msgpack.decode(notes, type=bytes) if notes else b""
    checksum, note = content[:8], content[8:]
    return _insert(plain, note) if note and checksum == xxh3_64_digest(plain + note) else plain


def apart(raw: bytes) -> tuple[bytes, bytes]:
    """Return what may be stored as a value, and the notes that must be stored beside it; often none."""
    return detach(raw) if raw[: len(_MARK)] == _MARK else (raw, b"")


def may_have_notes_apart(plain: bytes) -> bool:
    """Return whether to look for notes beside a stored value. None, False and True never need any."""
    return plain not in (b"\xc0", b"\xc2", b"\xc3") and _first_map(plain) is None


def _insert(plain: bytes, note: bytes) -> bytes:
    found = _first_map(plain)
    if found is None:
        return _MARK + _BYTES.pack(0xC6, len(note)) + note + plain
    at, entries = found[0], _ENTRIES.decode(found[1])
    entry = _encode(next(iter(entries))) + _MARK.join([_BYTES.pack(0xC6, len(_MARK + note)), note])
    return plain[:at] + _BYTES.pack(0xDF, len(entries) + 1) + entry + plain[at + len(_header(len(entries))) :]


def _remove(raw: bytes) -> tuple[bytes, bytes]:
    """Undo `_insert`."""
    if raw[: len(_MARK)] == _MARK:
        start = len(_MARK) + _BYTES.size
        end = start + _BYTES.unpack_from(raw, len(_MARK))[1]
        return raw[end:], raw[start:end]
    found = _first_map(raw) if _MARK in raw else None
    if found is None or raw[found[0]] != 0xDF:
        return raw, b""
    at, count = found[0], _BYTES.unpack_from(raw, found[0])[1]
    if len(entries := _ENTRIES.decode(found[1])) == count:  # no key is there twice
        return raw, b""
    start = at + 2 * _BYTES.size + len(_encode(next(iter(entries))))
    end = start + _BYTES.unpack_from(raw, start - _BYTES.size)[1]
    return raw[:at] + _header(count - 1) + raw[end:], raw[start + len(_MARK) : end]


def _header(count: int) -> bytes:
    """Return the shortest header of a map, which is the one that msgspec writes."""
    if count < 16:
        return bytes([0x80 + count])
    return struct.pack(">BH", 0xDE, count) if count < 1 << 16 else _BYTES.pack(0xDF, count)


def _first_map(raw: Any, at: int = 0) -> tuple[int, Any] | None:
    """Return the offset and the bytes of the first map that has entries."""
    first = memoryview(raw)[0]
    if first in _MAPS:
        return at, raw
    items = _ITEMS.decode(raw) if first in _ARRAYS else []
    at += len(raw) - sum(map(len, items))
    for item in items:
        if (found := _first_map(item, at)) is not None:
            return found
        at += len(item)
    return None
