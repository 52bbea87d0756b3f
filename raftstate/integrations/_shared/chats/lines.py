"""What the frameworks' chats share in an export; see `admin.export.lines`."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from typing import Any

from typing_extensions import override

from raftstate.admin.export.lines import LeftOut, Line, Name, ObjectLine, Wanted
from raftstate.admin.export.values import Data
from raftstate.errors import DataLossError, InvalidArgumentError, PermissionDeniedError
from raftstate.models.base.arguments import name_component
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import Element
from raftstate.models.codec import codec
from raftstate.models.codec.nesting import LEVELS_MAX, allowing_levels

_HASH = re.compile(r"(\$+)hash:((?:[0-9a-f]{2}){1,64})")


class ChatLine(ObjectLine, frozen=True, kw_only=True):
    """A chat of a framework. Only encrypted chats have owners."""

    name: Name
    owner: Name | None = None

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        if wanted.owner is not None and store.encryption is None:
            return
        has_begun = False
        try:
            async for line in cls.read_all(store, wanted):
                has_begun = True
                yield line
        except PermissionDeniedError:
            if has_begun:
                raise
            yield LeftOut(what="any data that this user may not read")  # few roles cover all frameworks

    @classmethod
    def read_all(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        """Yield the lines of the wanted chats."""
        raise NotImplementedError


def owner_in(row: Row) -> str | None:
    """Return the name of a row's owner."""
    return str(row.owner) if row.owner else None


def name_of(element: Element) -> str:
    """Return a name in a key as text. Of a long name, the store has only the hash: "$hash:0a1b..."."""
    if isinstance(element, bytes):
        return f"$hash:{element.hex()}"
    assert isinstance(element, str)
    return f"${element}" if _HASH.fullmatch(element) else element


def element_of(name: str, bytes_max: int) -> Element:
    """Return what was given to `name_of`. Raises InvalidArgumentError."""
    match = _HASH.fullmatch(name)
    if match and match[1] == "$":
        return bytes.fromhex(match[2])
    return name_component(name[1:] if match else name, "chat", bytes_max)


def parse(raw: bytes, what: str) -> Any:
    """Return stored JSON. Raises DataLossError."""
    try:
        return json.loads(raw)
    except ValueError as error:
        raise DataLossError(f"{what} is not readable: {error}") from error


def to_field(value: Any) -> Data:
    """Return a JSON value as a field. An object stays one, unless it has half a surrogate pair, a huge
    number or too many levels, which no line may have. Everything else becomes its JSON text.
    """
    try:
        with allowing_levels(LEVELS_MAX):  # the export has lifted the limit, and the import won't
            return Data(codec.encode(value if isinstance(value, dict) else json.dumps(value)))
    except InvalidArgumentError:
        return Data(codec.encode(json.dumps(value)))


def from_field(field: Data) -> Any:
    """Return what was given to `to_field`. Raises InvalidArgumentError."""
    value = codec.decode(field.raw)
    try:
        return json.loads(value if isinstance(value, str) else json.dumps(value))
    except (TypeError, ValueError) as error:
        raise InvalidArgumentError(f"a chat can hold only JSON objects: {error}") from None


def object_in(field: Data) -> dict[str, Any]:
    """Return a field that must be a JSON object. Raises InvalidArgumentError."""
    value = from_field(field)
    if not isinstance(value, dict):
        raise InvalidArgumentError(f"a chat can hold only JSON objects, got {value!r:.80}")
    return value
