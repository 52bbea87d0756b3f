"""Builds wire messages from arguments."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, NamedTuple, TypeVar, cast

from raftstate._util.sync_wrapper import name_called_method
from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import common_pb2, kv_pb2, txn_pb2
from raftstate.protocol import limits
from raftstate.protocol.limits import Key
from raftstate.protocol.types import Consistency, IfStale, SortBy

F = TypeVar("F", bound=Callable[..., Any])

_CONSISTENCIES = {
    "linearizable": common_pb2.CONSISTENCY_LINEARIZABLE,
    "bounded": common_pb2.CONSISTENCY_BOUNDED,
    "local": common_pb2.CONSISTENCY_LOCAL,
    # Any state is accepted that includes everything this client has seen. `reads` adds the index.
    "session": common_pb2.CONSISTENCY_LOCAL,
}
_SORT_TARGETS = {
    "key": txn_pb2.SORT_TARGET_KEY,
    "version": txn_pb2.SORT_TARGET_VERSION,
    "create": txn_pb2.SORT_TARGET_CREATE_REVISION,
    "mod": txn_pb2.SORT_TARGET_MOD_REVISION,
    "value": txn_pb2.SORT_TARGET_VALUE,
}


class RangeQuery(NamedTuple):
    """The parameters of a range, for reads and for transactions."""

    key: bytes
    range_end: bytes
    limit: int
    revision: int
    sort_order: txn_pb2.SortOrder
    sort_target: txn_pb2.SortTarget
    keys_only: bool
    count_only: bool

    @property
    def by_key(self) -> bool:
        """Whether the pairs are in ascending key order."""
        return self.sort_order == txn_pb2.SORT_ORDER_NONE

    def fill(self, message: kv_pb2.RangeRequest | txn_pb2.RangeOp) -> None:
        """Write it into a message of the wire."""
        message.key = self.key
        message.range_end = self.range_end
        message.limit = self.limit
        message.revision = self.revision
        message.sort_order = self.sort_order
        message.sort_target = self.sort_target
        message.keys_only = self.keys_only
        message.count_only = self.count_only


def revision_number(revision: int | None) -> int:
    """Convert a revision to the wire's form: 0 for None, the latest. Raises `InvalidArgumentError`."""
    return 0 if revision is None else limits.check_count(revision, "revision", 1, limits.REVISION_MAX)


def refusing_lone_start(method: F) -> F:
    """Return a method of `(start, end, *, prefix)` that refuses a positional start without the other two.

    Such a start looks like a prefix, but would also read all later keys.
    """

    def check(args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if len(args) == 1 and args[0] is not None and "end" not in kwargs and kwargs.get("prefix") is None:
            raise InvalidArgumentError(
                f"write prefix={args[0]!r:.80} for the keys that begin with it, or start={args[0]!r:.80} for"
                " all keys from there on",
                field="start",
            )

    def call(self: object, /, *args: object, **kwargs: object) -> Any:
        check(args, kwargs)
        try:
            return method(self, *args, **kwargs)
        except TypeError as error:
            name_called_method(error, method, (self, *args), kwargs)
            raise

    async def call_async(self: object, /, *args: object, **kwargs: object) -> Any:
        check(args, kwargs)
        try:
            return await method(self, *args, **kwargs)
        except TypeError as error:
            name_called_method(error, method, (self, *args), kwargs)
            raise

    return cast(F, wraps(method)(call_async if iscoroutinefunction(method) else call))


def interval_to_read(start: Key | None, end: Key | None, prefix: Key | None) -> tuple[bytes, bytes]:
    """Return (key, range_end) for [start, end), None being open, or for a prefix from `start` on.

    Raises `InvalidArgumentError`.
    """
    if prefix is not None:
        return _interval_of_prefix(start, end, prefix)
    first = limits.ALL_KEYS if start is None else limits.encode_bound(start, "start")
    return first, limits.ALL_KEYS if end is None else limits.encode_bound(end, "end")


def _interval_of_prefix(start: Key | None, end: Key | None, prefix: Key) -> tuple[bytes, bytes]:
    if end is not None:
        raise InvalidArgumentError("give start and end, or prefix, not end and prefix", field="prefix")
    first, last = limits.prefix_interval(prefix)
    if start is None:
        return first, last
    bound = limits.encode_bound(start, "start")
    if not bound.startswith(limits.encode_text(prefix, "prefix")):
        raise InvalidArgumentError(
            f"start must begin with the prefix {prefix!r} when both are given, got {start!r}", field="start"
        )
    return bound, last


def interval_to_delete(key: Key, range_end: Key | None, prefix: bool) -> tuple[bytes, bytes]:
    """Return (key, range_end) for one key, for [key, range_end), or for the prefix `key`.

    Raises `InvalidArgumentError`.
    """
    if limits.check_flag(prefix, "prefix"):
        if range_end is not None:
            raise InvalidArgumentError("give range_end or prefix=True, not both", field="range_end")
        return limits.prefix_interval(key)
    if range_end is None:
        return limits.encode_key(key), b""
    return limits.encode_bound(key, "key"), limits.encode_bound(range_end, "range_end")


def interval_to_compare(key: Key | None, range_end: Key | None, prefix: Key | None) -> tuple[bytes, bytes]:
    """Return (key, range_end) for one key, for [key, range_end), or for a prefix.

    Raises `InvalidArgumentError`.
    """
    if prefix is not None:
        if key is not None or range_end is not None:
            raise InvalidArgumentError("give key and range_end, or prefix, not both", field="prefix")
        return limits.prefix_interval(prefix)
    if key is None:
        raise InvalidArgumentError("give a key or a prefix; got neither", field="key")
    return interval_to_delete(key, range_end, False)


def sorting(sort: SortBy | None, descending: bool) -> tuple[txn_pb2.SortOrder, txn_pb2.SortTarget]:
    """Return the order of a range on the wire. Raises `InvalidArgumentError`."""
    if sort is not None and (not isinstance(sort, str) or sort not in _SORT_TARGETS):
        known = ", ".join(map(repr, _SORT_TARGETS))
        raise InvalidArgumentError(f"sort must be None or one of {known}, got {sort!r:.80}", field="sort")
    target = _SORT_TARGETS[sort or "key"]
    if descending:
        return txn_pb2.SORT_ORDER_DESCEND, target
    # Ascending key order is the natural order. Naming it explicitly would make the node examine all keys.
    is_natural_order = target == txn_pb2.SORT_TARGET_KEY
    return txn_pb2.SORT_ORDER_NONE if is_natural_order else txn_pb2.SORT_ORDER_ASCEND, target


class _Omitted(int):
    """A default that `is` can tell from the same number given by a caller."""


MAX_LAG_MS_OMITTED = _Omitted(limits.MAX_LAG_MS_DEFAULT)


def set_freshness(
    request: kv_pb2.GetRequest | kv_pb2.RangeRequest,
    consistency: Consistency,
    max_lag_ms: int,
    if_stale: IfStale,
) -> None:
    """Say in a request how fresh the answer must be. Raises `InvalidArgumentError`."""
    if not isinstance(consistency, str) or consistency not in _CONSISTENCIES:
        known = ", ".join(map(repr, _CONSISTENCIES))
        raise InvalidArgumentError(
            f"consistency must be one of {known}, got {consistency!r}", field="consistency"
        )
    if if_stale not in ("forward", "wait", "fail"):
        raise InvalidArgumentError(
            f"if_stale must be 'forward', 'wait' or 'fail', got {if_stale!r:.80}", field="if_stale"
        )
    request.consistency = _CONSISTENCIES[consistency]
    if consistency == "bounded":
        request.max_staleness_ms = limits.check_count(max_lag_ms, "max_lag_ms", 1, limits.LAG_MS_MAX)
        request.fail_if_stale = if_stale == "fail"
    elif consistency != "linearizable" and max_lag_ms is not MAX_LAG_MS_OMITTED:
        raise InvalidArgumentError(
            f'with consistency="{consistency}", the answer may be of any age; pass consistency="bounded", or'
            " leave out max_lag_ms",
            field="max_lag_ms",
        )
