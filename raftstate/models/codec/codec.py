"""Encodes states as MessagePack, and only if they can be restored faithfully.

These are saved as they are: None, bool, int (64 bits), float, str, bytes, list, dict (with str, int or bytes
as keys), UUID and datetime. An aware datetime is restored as the same instant in UTC, unless a type restores
it; a naive one unchanged. A tuple is restored as a list, as in JSON. A dataclass, attrs class or msgspec
Struct is saved as a dict of its fields. It is restored as a dict, or as an instance if `decode` is given the
type. Its fields may also hold types that msgspec can convert (sets, dates, Decimals). So is a Pydantic model;
see `pydantic_models`. An enum, or a subclass of str, int, float, dict or list, is saved as its plain value.

Everything else is refused when it is saved, with the path to it. That includes sets outside of typed fields,
because their order is undefined and they would be restored as lists. Nothing is silently turned into None.

A state that a type will restore also gets notes; see `type_notes`. They don't change its plain form.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, NamedTuple, TypeVar, cast, overload

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.codec.nesting import stack_ended
from raftstate.models.codec.note_bytes import MARK, apart, note_in, with_note
from raftstate.models.codec.plain import (
    DECODER,
    SavedInstance,
    UnsupportedError,
    encode_plain,
    is_plain,
    plain_scalar,
)
from raftstate.models.codec.restorable import check
from raftstate.models.codec.type_notes import Note, Noted, has_part, has_zone, note_of
from raftstate.models.codec.typed import AmbiguousError, as_type
from raftstate.models.codec.unions import check_members, with_marks

T = TypeVar("T")

Key = str | int | bytes
"""Types for the keys of a saved dict."""


class Declared(NamedTuple):
    """A value that has its own way to be encoded, such as `Shape.encode`. Only a whole state can be one."""

    value: object
    encode: Callable[[object, str], bytes]


def encode(state: object, field: str = "state", *, is_typed: bool = False, as_fields: bool = False) -> bytes:
    """Return `state` as MessagePack. The same state gives the same bytes; dicts keep their order.

    Args:
        state: what to save.
        field: the name of the state in errors.
        is_typed: add notes, and refuse instances that `decode` could not restore by their class.
        as_fields: the state holds fields of a class, so it may have all that these may have.

    Raises:
        InvalidArgumentError: something in the state can't be saved; the message says where.
    """
    if type(state) is Declared:
        return state.encode(state.value, field)
    try:
        records: list[SavedInstance] = []
        encoded = encode_plain(state, field, None if as_fields else records)
        for record in records if is_typed else ():
            check(record, DECODER.decode)
        return apart(add_notes(state, encoded))[0] if is_typed and records else encoded
    except RecursionError:
        raise stack_ended(field) from None
    except UnsupportedError as error:
        raise InvalidArgumentError(str(error), field=field) from None


def add_notes(value: object, encoded: bytes, hint: Any = None) -> bytes:
    """Return an encoded value with its notes. Use `note_bytes.apart` before it is stored.

    `hint`: the value's annotation; None: its class.
    """
    note = _note_of(value, encoded)
    return encoded if note is None else with_note(encoded, with_marks(note, hint or type(value)))


def add_zones(value: object, encoded: bytes) -> bytes:
    """Do as `add_notes`, but only for a value that has a time in a zone."""
    note = _note_of(value, encoded)
    return with_note(encoded, note) if note is not None and has_part(note, has_zone) else encoded


def _note_of(value: object, encoded: bytes) -> Note | None:
    try:
        return None if is_plain(value) else note_of(value, DECODER.decode(encoded))
    except RecursionError:
        raise stack_ended("this value") from None


@overload
def decode(raw: bytes, *, keys: Collection[Key] | None = None) -> Any: ...
@overload
def decode(raw: bytes, type: type[T], keys: Collection[Key] | None = None) -> T: ...
def decode(raw: bytes, type: Any = Any, keys: Collection[Key] | None = None) -> Any:
    """Decode a state, as an instance of `type` if one is given.

    Args:
        raw: the result of `encode`.
        type: the type of the result.
        keys: decode only these keys of the state, a dict. None: all.

    Raises:
        InvalidArgumentError: the state does not fit `type`, or `keys` were given and it is not a dict.
        DataLossError: `raw` is not an encoded state.
    """
    if type is not Any:
        return convert(decode_noted(raw, keys), type)
    try:
        return DECODER.decode(apart(raw)[0]) if keys is None else _decode_some(raw, keys)
    except InvalidArgumentError:
        raise
    except (msgspec.DecodeError, ValueError) as error:
        raise DataLossError(f"a saved state is not readable: {error}") from error


def decode_noted(raw: bytes, keys: Collection[Key] | None = None) -> Any:
    """Decode a state for a conversion to a type: as `Noted`, if it has notes. Raises as `decode` does."""
    if keys is None and MARK not in raw:  # a replay decodes many small values
        try:
            return DECODER.decode(raw)
        except (msgspec.DecodeError, ValueError):
            pass  # `decode` says what is wrong
    plain = decode(raw, keys=keys)
    note = note_in(raw)
    return plain if note is None else Noted(plain, note)


def convert(state: object, type: type[T]) -> T:
    """Return a decoded state as an instance of a type. Raises InvalidArgumentError."""
    try:
        check_members(state, type)
        return cast(T, as_type(state, type))
    except (msgspec.ValidationError, TypeError, AmbiguousError) as error:
        raise InvalidArgumentError(
            f"the saved state is not a {type}: {error}. A migration can bring it into that form"
        ) from error


encode_row = msgspec.msgpack.Encoder(enc_hook=plain_scalar).encode
"""Encodes the value of a row. The names and texts that a program gives may be of subclasses of str."""


def decode_row(raw: bytes, kind: type[T], what: str) -> T:
    """Decode the value of a row, or a part of one. `what`: its name for errors. Raises DataLossError."""
    try:
        return msgspec.msgpack.decode(raw, type=kind)
    except (msgspec.DecodeError, ValueError) as error:
        raise DataLossError(f"{what} is not readable: {error}") from error


def _decode_some(raw: bytes, keys: Collection[Key]) -> dict[Key, Any]:
    try:
        values = _DICT_DECODER.decode(raw)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(
            f"only a dict has keys, and the saved state is not a dict ({error}); restore it without keys",
            field="keys",
        ) from error
    return {key: DECODER.decode(value) for key, value in values.items() if key in keys}


_DICT_DECODER = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw])
"""Skips the values, which takes a tenth of the time."""
