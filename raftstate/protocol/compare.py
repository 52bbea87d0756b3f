"""Compares: the conditions of a transaction.

raftstate.where("key").version == 0
raftstate.where(prefix="jobs/").lease != 0
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from typing import Any, Literal, cast

from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import txn_pb2
from raftstate.protocol import limits, requests
from raftstate.protocol.limits import BytesLike, HasId, Key
from raftstate.protocol.types import KeyValue

_COMPARE_BYTES = 40
"""An upper bound for the wire's overhead of a compare."""

_Attribute = Literal["version", "create_revision", "mod_revision", "lease"]

_EQUAL = txn_pb2.Compare.RESULT_EQUAL
_NOT_EQUAL = txn_pb2.Compare.RESULT_NOT_EQUAL
_GREATER = txn_pb2.Compare.RESULT_GREATER
_LESS = txn_pb2.Compare.RESULT_LESS
_SIGNS = {_EQUAL: "==", _NOT_EQUAL: "!=", _GREATER: ">", _LESS: "<"}
_HOLDS: dict[int, Callable[[Any, Any], bool]] = {
    _EQUAL: operator.eq,
    _NOT_EQUAL: operator.ne,
    _GREATER: operator.gt,
    _LESS: operator.lt,
}


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition: the `target` of the key, or of every key in [key, range_end), compared with `operand`.

    It has no truth value, because it is evaluated only when the transaction is committed.
    """

    key: bytes
    range_end: bytes
    target: Literal["version", "create_revision", "mod_revision", "lease", "value"]
    result: txn_pb2.Compare.Result
    operand: int | bytes

    @property
    def size_bytes(self) -> int:
        """An upper bound of its size on the wire."""
        operand_bytes = len(self.operand) if isinstance(self.operand, bytes) else 0
        return len(self.key) + len(self.range_end) + operand_bytes + _COMPARE_BYTES

    def _fill(self, compare: txn_pb2.Compare) -> None:
        """Write it into a wire message."""
        compare.key = self.key
        if self.result:
            compare.result = self.result
        if self.range_end:
            compare.range_end = self.range_end
        setattr(compare, self.target, self.operand)

    def _holds_for(self, pair: KeyValue | None) -> bool:
        """Return whether it holds for a pair, as a node would. None: the key is missing."""
        if pair is None:
            return self.target != "value" and _HOLDS[self.result](0, self.operand)
        return _HOLDS[self.result](getattr(pair, self.target), self.operand)

    def __bool__(self) -> bool:
        raise InvalidArgumentError(
            f"the compare of {self.key!r:.80} ({self.target} {_SIGNS[self.result]} {self.operand!r:.80}) has"
            " no truth value; give it to txn().when(), each compare on its own: no `and`, `or`, `not`, or"
            " a < b < c",
            field="compares",
        )


def covers_any(ranges: Iterable[tuple[bytes, bytes]], keys: Collection[bytes]) -> bool:
    """Return whether a key lies in one of the ranges of some compares."""
    return any(
        start <= key and (key < end or end == limits.ALL_KEYS) for start, end in ranges for key in keys
    )


def where(key: Key | None = None, *, range_end: Key | None = None, prefix: Key | None = None) -> Subject:
    """Begin a compare on a key, an interval or a prefix.

    A missing key has version, revisions and lease 0, and no value, so a compare of its value never holds. A
    compare on many keys holds if it holds for each of them. If there are none, they count as one missing key.

    Args:
        key: the key, or the first key of an interval.
        range_end: all keys of [key, range_end).
        prefix: all keys with this prefix ("": every key). Can't be combined with the others.

    Returns:
        An object whose attributes can be compared with ==, !=, < and >. Its numbers also take <= and >=.

    Raises:
        InvalidArgumentError: a key is out of its limits, or the arguments contradict each other.
    """
    if key is not None and range_end is None and prefix is None:
        return Subject(limits.encode_key(key), b"")
    return Subject(*requests.interval_to_compare(key, range_end, prefix))


def written_at(key: bytes, revision: int) -> Compare:
    """Return `where(key).mod_revision == revision` in half the time. The revision is not checked."""
    return Compare(limits.encode_key(key), b"", "mod_revision", _EQUAL, revision)


class Subject:
    """The keys of a compare; see `where`. Compare one of its attributes with a number or with bytes to get a
    `Compare`.
    """

    __slots__ = ("_key", "_range_end")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self._key = key
        self._range_end = range_end

    @property
    def version(self) -> Number:
        """The key's version: 1 at creation, and one more with each put."""
        return Number(self._key, self._range_end, "version")

    @property
    def create_revision(self) -> Number:
        """The revision that created the key."""
        return Number(self._key, self._range_end, "create_revision")

    @property
    def mod_revision(self) -> Number:
        """The revision that changed the key last."""
        return Number(self._key, self._range_end, "mod_revision")

    @property
    def lease(self) -> Number:
        """The lease that the key is attached to, given as an id or a handle; 0: none."""
        return Number(self._key, self._range_end, "lease")

    @property
    def value(self) -> Value:
        """The value; compared as bytes."""
        return Value(self._key, self._range_end)

    def exists(self) -> Compare:
        """Return a compare that holds if the key exists. For many keys: if at least one does."""
        return Compare(self._key, self._range_end, "version", _GREATER, 0)

    def missing(self) -> Compare:
        """Return a compare that holds if the key does not exist. For many keys: if none does."""
        return Compare(self._key, self._range_end, "version", _EQUAL, 0)


class Number:
    """A number of a key. Compare it with ==, !=, <, >, <= or >= to get a `Compare`."""

    __slots__ = ("_attribute", "_key", "_range_end")

    def __init__(self, key: bytes, range_end: bytes, attribute: _Attribute) -> None:
        self._key = key
        self._range_end = range_end
        self._attribute: _Attribute = attribute

    def __eq__(self, number: int | HasId) -> Compare:  # type: ignore[override]
        return self._compare(_EQUAL, number)

    def __ne__(self, number: int | HasId) -> Compare:  # type: ignore[override]
        return self._compare(_NOT_EQUAL, number)

    def __gt__(self, number: int | HasId) -> Compare:
        return self._compare(_GREATER, number)

    def __lt__(self, number: int | HasId) -> Compare:
        return self._compare(_LESS, number)

    def __ge__(self, number: int | HasId) -> Compare:
        compare = self._compare(_GREATER, number)
        least = cast(int, compare.operand)
        if not least:
            raise InvalidArgumentError(f"{self._attribute} >= 0 always holds", field="compares")
        return replace(compare, operand=least - 1)

    def __le__(self, number: int | HasId) -> Compare:
        compare = self._compare(_LESS, number)
        most = cast(int, compare.operand)
        if most == limits.COUNT_MAX:
            raise InvalidArgumentError(f"{self._attribute} <= {most} always holds", field="compares")
        return replace(compare, operand=most + 1)

    __hash__ = None  # type: ignore[assignment]  # it is equal to nothing

    def _compare(self, result: txn_pb2.Compare.Result, number: int | HasId) -> Compare:
        if self._attribute == "lease":
            number = limits.lease_id(number)
        else:
            number = limits.check_count(number, self._attribute, 0, limits.COUNT_MAX)  # type: ignore[arg-type]
        return Compare(self._key, self._range_end, self._attribute, result, number)


class Value:
    """The value of a key. Compare it with bytes by ==, !=, < or > to get a `Compare`."""

    __slots__ = ("_key", "_range_end")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self._key = key
        self._range_end = range_end

    def __eq__(self, value: BytesLike) -> Compare:  # type: ignore[override]
        return self._compare(_EQUAL, value)

    def __ne__(self, value: BytesLike) -> Compare:  # type: ignore[override]
        return self._compare(_NOT_EQUAL, value)

    def __gt__(self, value: BytesLike) -> Compare:
        return self._compare(_GREATER, value)

    def __lt__(self, value: BytesLike) -> Compare:
        return self._compare(_LESS, value)

    __hash__ = None  # type: ignore[assignment]  # it is equal to nothing

    def _compare(self, result: txn_pb2.Compare.Result, value: BytesLike) -> Compare:
        return Compare(self._key, self._range_end, "value", result, limits.encode_value(value))
