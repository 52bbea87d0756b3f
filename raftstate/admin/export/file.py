"""Reads and parses the file of an import.

The file has a JSON line for each object, such as a conversation, followed by a line for each of its parts,
such as messages. `lines` has the format.

Every mistake raises `InvalidArgumentError` with the number of its line.
"""

from __future__ import annotations

import difflib
import json
import pickle
import re
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import msgspec

from raftstate._util.textfile import EncodingError, lines_of
from raftstate.admin.export.lines import FORMAT, End, Line, ObjectLine, Part, Start
from raftstate.admin.export.values import Data, RowData, data_of, from_json
from raftstate.errors import InvalidArgumentError
from raftstate.models.base.delta import STATE_BYTES_MAX
from raftstate.models.base.store import Store
from raftstate.models.codec import codec
from raftstate.models.codec.nesting import allowing_levels, levels_max, too_deep
from raftstate.models.codec.note_bytes import attach
from raftstate.protocol.limits import VALUE_BYTES_MAX

_HELD_BYTES = 1 << 20
"""An object's parts stay in memory up to this size. The rest goes to a temporary file."""
_PIECE_LENGTH = 1 << 20
_MESSAGE_LENGTH_MAX = 1_000
_JSON_GROWTH = 11
"""The most JSON bytes per stored byte: a dict with the key b"" takes 31 bytes as JSON, and 3 when stored."""
_LARGE_TYPES = re.compile(r'"type"\s*:\s*"(checkpoint|step|memory|session|thread [a-z]+|claude entry)"')
"""These lines are stored compressed, or in many rows. So they can hold more than a value."""


class ExportedObject:
    """An object with its parts. Iterating yields the parts, any number of times. Close it after use."""

    def __init__(self, obj: ObjectLine, number: int, size_bytes: int) -> None:
        self.obj = obj
        self.number = number
        """The line number of the object."""
        self.current = number
        """The line number for error messages: that of the part being iterated over, or else of the object."""
        self.size_bytes = size_bytes
        """The size of its lines."""
        self._held: list[tuple[int, Part]] = []
        self._spill: IO[bytes] | None = None
        self._spilled = 0

    def add(self, part: Part, number: int, size_bytes: int) -> None:
        """Add a part."""
        self.size_bytes += size_bytes
        if self.size_bytes <= _HELD_BYTES:
            self._held.append((number, part))
            return
        self._spill = self._spill or TemporaryFile()  # noqa: SIM115 (see `close`)
        pickle.dump((number, part), self._spill)
        self._spilled += 1

    def __iter__(self) -> Iterator[Part]:
        for number, part in self._held:
            self.current = number
            yield part
        if self._spill is not None:
            self._spill.seek(0)
            for _ in range(self._spilled):
                self.current, part = pickle.load(self._spill)
                yield part
        self.current = self.number

    @property
    def is_in_memory(self) -> bool:
        """Whether it has no temporary file. Then a `copy.copy` of it outlives `close`."""
        return self._spill is None

    def close(self) -> None:
        """Drop the parts."""
        self._held = []
        if self._spill is not None:
            self._spill.close()


def bad_line(number: int, why: str) -> InvalidArgumentError:
    """Return the error for a line."""
    return InvalidArgumentError(f"line {number}: {why}", field="file", detail={"line": number})


def entries_of(
    path: Path, kinds: Sequence[type[ObjectLine]], store: Store, *, renews: bool
) -> Generator[ExportedObject]:
    """Yield the objects of a file, for a store; see `Line.with_deadline`. Raises OSError, too."""
    parents = {part: kind for kind in kinds for part in kind.PARTS}
    known: list[type[Line]] = [Start, End, *kinds, *parents]
    types = {each.kind(): each for each in known}
    entry: ExportedObject | None = None
    start_line = 0
    try:
        for number, text in _read_lines(path):
            line = _parse_line(number, text, types).with_deadline(store, renews=renews)
            if isinstance(line, Part):
                _check_place(line, number, parents[type(line)], entry).add(line, number, len(text))
                continue
            if entry is not None:
                done, entry = entry, None
                yield done
            if isinstance(line, ObjectLine):
                entry = ExportedObject(line, number, len(text))
            elif isinstance(line, Start):
                _check_start(line, number, start_line)
                start_line = number
            else:
                start_line = 0
        if start_line:
            raise _cut_off(start_line)
        if entry is not None:
            done, entry = entry, None
            yield done
    finally:
        if entry is not None:
            entry.close()


def _check_place(
    part: Part, number: int, kind: type[ObjectLine], entry: ExportedObject | None
) -> ExportedObject:
    if entry is None or type(entry.obj) is not kind or entry.obj.identity[-1] != part.of:
        above = "no such line" if entry is None else f"{entry.obj.label} in line {entry.number}"
        raise bad_line(
            number,
            f"this {part.kind()} must follow the line of {kind.kind()} {part.of!r:.80}, but it follows"
            f' {above}. Move it, or correct its "of"',
        )
    return entry


def _check_start(line: Start, number: int, start_line: int) -> None:
    if start_line:
        raise _cut_off(start_line)
    if line.format != FORMAT:
        raise bad_line(
            number, f"this export has format {line.format}; this raftstate reads {FORMAT}. Upgrade it"
        )


def _cut_off(start_line: int) -> InvalidArgumentError:
    return bad_line(
        start_line,
        'the export that begins here has no line {"type": "end"}, so it was cut off. Export again, or add'
        " that line to import what is there",
    )


def _read_lines(path: Path) -> Iterator[tuple[int, str]]:
    number = 1
    is_empty = True
    try:
        with path.open("rb") as file, closing(lines_of(file, _PIECE_LENGTH)) as pieces:
            for piece in pieces:
                text = piece if piece.endswith("\n") else _read_rest_of_line(piece, pieces, number)
                if not text.isspace():
                    is_empty = False
                    yield number, text.removesuffix("\n")
                number += 1
    except EncodingError as error:
        raise bad_line(error.line, error.REASON) from None
    except MemoryError:
        raise _out_of_memory(number) from None
    if is_empty:
        raise bad_line(1, "the file is empty; the export that was to write it may have failed")


def _read_rest_of_line(first: str, pieces: Iterator[str], number: int) -> str:
    """Read the rest of a line. Stop as soon as it is clear that no store can hold its content."""
    limit_bytes = STATE_BYTES_MAX if _LARGE_TYPES.search(first) else VALUE_BYTES_MAX
    line = bytearray(first.encode())
    commas = 0
    for piece in pieces:
        line += piece.encode()
        commas += piece.count(",")  # each means at least one stored byte, and maybe a Python object
        if commas > limit_bytes or len(line) > _JSON_GROWTH * limit_bytes:
            raise bad_line(
                number,
                f"this line is too large: it has {len(line):,} bytes or more, and the limit for its content"
                f" is {limit_bytes:,}. Keep large data in a file",
            )
        if piece.endswith("\n"):
            break
    return line.decode()


def _out_of_memory(number: int) -> InvalidArgumentError:
    return bad_line(number, "this line is too large for the memory that is left; shorten it, or add memory")


def _parse_line(number: int, text: str, types: dict[str, type[Line]]) -> Line:
    try:
        return _parse(text, types)
    except MemoryError:
        raise _out_of_memory(number) from None
    except json.JSONDecodeError as error:
        found = text[error.pos : error.pos + 20]
        raise bad_line(
            number,
            f"this is not JSON: {error.msg}, column {error.colno}, at {found!r}. Each line must hold one"
            " whole JSON object",
        ) from None
    except UnicodeEncodeError as error:
        raise bad_line(number, f"{error.object[:80]!r} is not valid Unicode") from None
    except RecursionError:
        raise bad_line(number, too_deep("this")) from None
    except (ValueError, OverflowError, msgspec.ValidationError) as error:
        raise bad_line(number, str(error)[:_MESSAGE_LENGTH_MAX].replace("`$.", "`")) from None


def _parse(text: str, types: dict[str, type[Line]]) -> Line:
    fields = _DECODER.decode(text)
    if not isinstance(fields, dict):
        raise ValueError(f"each line must hold a JSON object, got {text:.40}")
    kind = fields.get("type")
    if not isinstance(kind, str) or kind not in types:
        raise ValueError(f'"type" must be one of {", ".join(types)}; got {kind!r:.80}')
    msgspec.msgpack.encode(fields)  # this refuses lone surrogates and huge numbers
    notes = msgspec.convert(fields.pop("notes"), dict[str, bytes]) if "notes" in fields else {}
    try:
        line = msgspec.convert(fields, types[kind], dec_hook=_decode_data)
    except msgspec.ValidationError as error:
        unknown = re.search(r"unknown field `(.*)`$", str(error)[:_MESSAGE_LENGTH_MAX])
        names = types[kind].__struct_encode_fields__
        meant = difflib.get_close_matches(unknown[1], names, 1) if unknown else []
        hint = f"; did you mean `{meant[0]}`?" if meant else ""
        raise ValueError(f"{error}{hint}") from None
    _check_moments(line)
    for name, each in notes.items():  # they are ignored if somebody has edited their value
        data = getattr(line, name, None)
        if isinstance(data, Data):
            line = msgspec.structs.replace(line, **{name: type(data)(attach(data.raw, each))})
    return line


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"an object has {name!r:.80} twice; remove one")
    return fields


_DECODER = json.JSONDecoder(object_pairs_hook=_without_repeats)


def _decode_data(kind: type, value: Any) -> Data:
    if kind is RowData:
        with allowing_levels(levels_max.get() + 1):
            return RowData(codec.encode(from_json(value), "this row"))
    return data_of(codec.encode(from_json(value), "this value"))


def _check_moments(value: msgspec.Struct | tuple[Any, ...]) -> None:
    """Refuse times that a store can't hold as ms since 1970."""
    for each in filter(None, value if isinstance(value, tuple) else msgspec.structs.astuple(value)):
        if type(each) is str:
            continue
        if isinstance(each, datetime):
            if not 1970 <= each.year < 9999:
                raise ValueError(f"{each.isoformat()} is not within the years 1970 to 9998")
        elif isinstance(each, (msgspec.Struct, tuple)):
            _check_moments(each)
