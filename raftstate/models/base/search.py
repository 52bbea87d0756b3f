"""Metadata filters and nearest-neighbour search, shared by memories and LangGraph's store.

Embeddings are scaled to the length 1 and stored as 32-bit floats. So the cosine similarity of two embeddings
is their dot product.

numpy, where it is installed, only picks the candidates. A plain loop always computes their similarities, so
the results are the same with and without it.
"""

from __future__ import annotations

import importlib
import operator
from array import array
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from math import hypot
from typing import Any

from raftstate.errors import InvalidArgumentError

NUMBER_BYTES = 4
_ROUNDING = 2.0**-22
"""numpy's sum of n products of 32-bit floats is off by less than half of n times this."""
_JOINED = 256
"""How many embeddings numpy gets at once. So many fit into the processor's cache."""
_COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {
    "$eq": operator.eq,
    "$ne": operator.ne,
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}


def matches_all(item: Mapping[str, Any], filter: Mapping[str, Any]) -> bool:
    """Return whether an item matches a search's filter.

    A name with dots is a key of the item, as in PostgresStore, or else a path into it, as in SqliteStore.
    """
    return all(matches(_value_at(item, name), wanted) for name, wanted in filter.items())


def _value_at(item: Any, name: str) -> Any:
    if not isinstance(item, dict):
        return None
    if name in item:
        return item[name]
    first, dot, rest = name.partition(".")
    return _value_at(item.get(first), rest) if dot else None


def matches(value: Any, wanted: Any) -> bool:
    """Return whether a value in an item matches the filter's condition for it."""
    if isinstance(wanted, dict):
        if any(str(name).startswith("$") for name in wanted):
            return all(_compare(value, name, other) for name, other in wanted.items())
        # Unlike `all`, the operator takes no call of its own for each level; see `codec.nesting`.
        return isinstance(value, dict) and False not in map(matches, map(value.get, wanted), wanted.values())
    if isinstance(wanted, list | tuple):
        return (
            isinstance(value, list) and len(value) == len(wanted) and False not in map(matches, value, wanted)
        )
    return bool(value == wanted)


def _compare(value: Any, name: str, other: Any) -> bool:
    if name not in _COMPARISONS:
        raise InvalidArgumentError(
            f"a filter can't have the operator {name!r}; there are {', '.join(_COMPARISONS)}", field="filter"
        )
    if name not in ("$eq", "$ne"):
        with suppress(TypeError, ValueError):  # like LangGraph's own store, which takes "10" for more than 9
            value, other = float(value), float(other)
    try:
        return _COMPARISONS[name](value, other)
    except TypeError:  # the item has no such value, or the types differ
        return False


def packed(embedding: Sequence[float]) -> bytes:
    """Return the bytes to store for an embedding."""
    length = hypot(*embedding) or 1
    return array("f", [number / length for number in embedding]).tobytes()


def nearest(query: bytes, embeddings: Sequence[bytes], count: int) -> dict[int, float]:
    """Return the similarities of a query with embeddings, by their positions in the list.

    The result has the `count` most similar ones and all that tie with them. It may have others, too. All
    embeddings are packed, and as long as the query's.
    """
    numbers = array("f", query).tolist()
    return {
        position: sum(map(operator.mul, numbers, array("f", embeddings[position])))
        for position in _candidates(query, embeddings, count)
    }


def _candidates(query: bytes, embeddings: Sequence[bytes], count: int) -> Sequence[int]:
    if not 0 < count < len(embeddings) or not query or (numpy := _numpy()) is None:
        return range(len(embeddings))
    wanted = numpy.frombuffer(query, "f")
    blocks = (b"".join(embeddings[first : first + _JOINED]) for first in range(0, len(embeddings), _JOINED))
    # Unlike `@`, einsum starts no threads, which would compete with the program's own.
    matrices = (numpy.frombuffer(block, "f").reshape(-1, len(wanted)) for block in blocks)
    rough = numpy.concatenate([numpy.einsum("ij,j", matrix, wanted) for matrix in matrices])
    least = -numpy.partition(-rough, count - 1)[count - 1] - _ROUNDING * len(wanted)
    positions: list[int] = numpy.flatnonzero(~(rough < least)).tolist()
    return positions


@cache
def _numpy() -> Any:
    """Return numpy; None: it is not installed."""
    try:
        return importlib.import_module("numpy")
    except ImportError:
        return None
