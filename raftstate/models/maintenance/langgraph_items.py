"""The rows of LangGraph's store. This needs no LangGraph.

The row ("langgraph-item", *namespace, (key,)) holds an item. `langgraph_lists` lists them by time.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any, cast

import msgspec

from raftstate.errors import DataLossError
from raftstate.models.base.search import packed
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack, prefix_range, unpack

KIND = "langgraph-item"


class ItemValue(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of an item's row.

    Attributes:
        value: the encoded value.
        created_at: when the item was first put.
        updated_at: when the item was last put.
        ttl_minutes: how long the item lives after its last use; None: until it is deleted.
        expires_at: when the item expires, in seconds since 1970; 0: never.
        embeddings: the embeddings of the item's texts. They are only decoded if a search needs them.
    """

    value: bytes
    created_at: datetime
    updated_at: datetime
    ttl_minutes: float | None
    expires_at: float
    embeddings: msgspec.Raw


def embeddings_of(value: ItemValue) -> Iterable[bytes]:
    """Return the packed embeddings of an item."""
    found = _EMBEDDINGS.decode(value.embeddings)
    return found if isinstance(found, list) else map(packed, found.values())


_EMBEDDINGS = msgspec.msgpack.Decoder(list[bytes] | dict[str, list[float]])
"""A list of packed embeddings. The first version stored a dict, with the path of each text."""


def key_of(namespace: tuple[str, ...], key: str) -> bytes:
    """Return the key of an item's row."""
    return pack((KIND, *namespace, (key,)))


def own_items(namespace: tuple[str, ...]) -> tuple[bytes, bytes]:
    """Return [start, end) of the items of a namespace, without those below it."""
    return key_of(namespace, ""), prefix_range((KIND, *namespace))[1]


def namespace_of(key: bytes) -> tuple[str, ...]:
    """Return the namespace in the key of an item's row."""
    return cast("tuple[str, ...]", unpack(key)[1:-1])


def names_in(row: Row) -> tuple[tuple[str, ...], str]:
    """Return the namespace and the key of an item."""
    _, *namespace, last = cast(Any, unpack(row.key))
    return tuple(namespace), last[0]


def value_in(row: Row) -> ItemValue:
    """Decode the row of an item. Raises DataLossError."""
    try:
        return _VALUE.decode(row.value)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        namespace, key = names_in(row)  # only now, because a search decodes many rows
        raise DataLossError(f"item {key!r} of {namespace} is not readable: {error}") from error


_VALUE = msgspec.msgpack.Decoder(ItemValue)
