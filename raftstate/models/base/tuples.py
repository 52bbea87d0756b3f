"""Encodes tuples as keys whose byte order is the order of the tuples, like FoundationDB's tuple layer.

Elements are None, bytes, str, int (up to 64 bits and a sign) and tuples of these. Across types, None < bytes
< str < int < tuple. Within a type, bytes and integers sort naturally, strings by code points, and a tuple
before every longer one that begins with it. The encoding of a tuple is a prefix of the encodings of its
extensions, so one interval holds all of them.

    element  encoding
    None     05
    bytes    06, the bytes with each 00 as 00 ff, 00
    str      07, its UTF-8 likewise, 00
    int      20 + n, n bytes of magnitude (n = 0 for zero); negative: 20 - n, n bytes of its complement
    tuple    30, the elements, 00

A terminating 00 is followed by a type byte or the end, never by ff. This keeps the order.
"""

from __future__ import annotations

from raftstate.errors import InvalidArgumentError

Element = None | bytes | str | int | tuple["Element", ...]

_NONE = 0x05
_BYTES = 0x06
_STR = 0x07
_INT_ZERO = 0x20
_TUPLE = 0x30
_END = 0x00
_INT_BYTES_MAX = 8
_STR_START = bytes([_STR])


def pack(elements: tuple[Element, ...]) -> bytes:
    """Return the key of a tuple.

    Raises:
        InvalidArgumentError: an element has another type, an integer needs more than 64 bits, or a string
            contains a lone surrogate.
    """
    key = b""
    for element in elements:  # models spend much of their time here
        if isinstance(element, str):
            try:
                key += _STR_START + element.encode().replace(b"\x00", b"\x00\xff") + b"\x00"
            except UnicodeEncodeError:
                raise InvalidArgumentError(
                    f"a key can't hold {element!r}: it is not valid Unicode; use bytes"
                ) from None
        elif isinstance(element, int) and not isinstance(element, bool):
            key += _packed_int(element)
        else:
            key += _packed_other(element)
    return key


def unpack(key: bytes) -> tuple[Element, ...]:
    """Return the tuple of a key. Raises InvalidArgumentError if `pack` did not make the key."""
    elements: list[Element] = []
    at = 0
    while at < len(key):
        element, at = _unpack_element(key, at)
        elements.append(element)
    return tuple(elements)


def format_key(key: bytes) -> str:
    """Return a key for a message: as its tuple if it is one, and else as text."""
    try:
        return repr(unpack(key))
    except InvalidArgumentError:
        return repr(key.decode(errors="backslashreplace"))


def prefix_range(elements: tuple[Element, ...]) -> tuple[bytes, bytes]:
    """Return [start, end) for the keys of all tuples that begin with `elements`, without `elements`
    itself.
    """
    return span_behind(pack(elements))


def span_behind(prefix: bytes) -> tuple[bytes, bytes]:
    """Return `prefix_range` for a tuple that is packed already."""
    return prefix + b"\x01", prefix + b"\xff"


def _packed_other(element: object) -> bytes:
    if isinstance(element, bytes):
        return b"%c%b\x00" % (_BYTES, element.replace(b"\x00", b"\x00\xff"))
    if element is None:
        return b"%c" % _NONE
    if isinstance(element, tuple):
        return b"%c%b\x00" % (_TUPLE, pack(element))
    raise InvalidArgumentError(
        f"a key can't hold a {type(element).__name__}; None, bytes, str, int, tuple can"
    )


def _packed_int(number: int) -> bytes:
    size = (number.bit_length() + 7) // 8
    if size > _INT_BYTES_MAX:
        raise InvalidArgumentError(
            f"a key can't hold the integer {number}: it needs {number.bit_length()} bits, over 64"
        )
    if number < 0:
        return (((_INT_ZERO - size + 1) << 8 * size) + number - 1).to_bytes(size + 1)
    return (((_INT_ZERO + size) << 8 * size) + number).to_bytes(size + 1)


def _unpack_element(key: bytes, at: int) -> tuple[Element, int]:
    kind = key[at]
    at += 1
    if _BYTES <= kind <= _STR:
        end = key.find(0, at)
        raw = key[at:end]
        if end < 0 or key[end + 1 : end + 2] == b"\xff":
            raw, end = _unpack_escaped(key, at)
        try:
            return (raw if kind == _BYTES else raw.decode()), end + 1
        except UnicodeDecodeError:
            raise _malformed(key, end + 1) from None
    if kind == _NONE:
        return None, at
    if abs(kind - _INT_ZERO) <= _INT_BYTES_MAX:
        return _unpack_int(key, at, kind - _INT_ZERO)
    if kind == _TUPLE:
        inner: list[Element] = []
        while at < len(key) and key[at] != _END:
            element, at = _unpack_element(key, at)
            inner.append(element)
        if at == len(key):
            raise _malformed(key, at)
        return tuple(inner), at + 1
    raise _malformed(key, at - 1)


def _unpack_escaped(key: bytes, at: int) -> tuple[bytes, int]:
    """Return bytes that may have zeros, and the position of their terminator."""
    end = key.find(b"\x00", at)
    while end >= 0 and key[end + 1 : end + 2] == b"\xff":
        end = key.find(b"\x00", end + 2)
    if end < 0:
        raise _malformed(key, at)
    return key[at:end].replace(b"\x00\xff", b"\x00"), end


def _unpack_int(key: bytes, at: int, signed_size: int) -> tuple[int, int]:
    size = abs(signed_size)
    raw = key[at : at + size]
    if len(raw) < size:
        raise _malformed(key, at)
    number = int.from_bytes(raw, "big")
    if signed_size < 0:
        number -= (1 << 8 * size) - 1
    if (number.bit_length() + 7) // 8 != size:
        raise _malformed(key, at)
    return number, at + size


def _malformed(key: bytes, at: int) -> InvalidArgumentError:
    return InvalidArgumentError(f"not the key of a tuple: {key.hex()} is malformed at byte {at}")
