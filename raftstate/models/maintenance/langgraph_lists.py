"""The lists of LangGraph's store, which have the newest items first; `langgraph_items` has the items.

    ("langgraph-newest", "list", namespace, None)           the list's last check, which its first page brings
    ("langgraph-newest", "list", namespace, -time, item)    lists an item in a namespace, or in one above it
    ("langgraph-newest", "checked", namespace)              a copy of the check, by which all are found

`namespace` and `item` are hashes, so a key fits however long those are. A row holds the key of its item, and
has its owner. All rows of an item change in the transaction that puts or deletes it.

Not every writer keeps the lists: a role may lack the right, and an import or a restore writes only items. So
a search uses a list only for an hour after a check has found it complete; see `migrations.langgraph_items`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b

import msgspec

from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base import records
from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.filters import microseconds
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.maintenance.langgraph_items import namespace_of, value_in
from raftstate.protocol.operations import Delete, Put

KIND = "langgraph-newest"
PREFIX = pack((KIND,))
DEPTH_MAX = 4
"""Namespaces with more parts have no lists of their own. Each list costs a put two operations."""
_CHECKED_MS = 3_600_000
"""How long a check holds, and so how long a search can miss an item that was put without its rows."""

Namespace = tuple[str, ...]


class Listed(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a list's row. `key`: the item's. `time_us`: as in the row's key. `is_late`: the item's put
    has left the lists out.
    """

    key: bytes
    time_us: int
    is_late: bool = False


class Checked(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A check of a list. `is_kept`: the writers of the last day have kept it. `count`: of its items."""

    at_ms: int
    is_kept: bool
    count: int


def list_span(namespace: Namespace) -> tuple[bytes, bytes]:
    """Return [start, end) of the list of the items in and below a namespace, behind its check."""
    key = checked_key(namespace)
    return key + b"\x00", key[:-1] + b"\xff"


def list_key(namespace: Namespace, key: bytes, time_us: int) -> bytes:
    """Return the key that lists an item of this time in a namespace."""
    return _list_prefix(namespace) + _list_suffix(key, time_us)


def checked_key(namespace: Namespace) -> bytes:
    """Return the key of a list's last check."""
    return _list_prefix(namespace) + pack((None,))


def store_check(namespace: Namespace, checked: Checked) -> Change:
    """Return the change that stores a list's check."""
    keys = checked_key(namespace), pack((KIND, "checked", _hash(pack(namespace))))
    return Change((), tuple(Put(key, encode_row(checked)) for key in keys))


async def delete_checks(store: Store, is_chosen: Callable[[Row], bool], timeout: Timeout) -> None:
    """Delete some of the checks. The next search in such a list checks it again."""
    changes = [
        Change((), (Delete(row.key), Delete(pack((KIND, "list", unpack(row.key)[-1], None)))))
        async for row in scan(store, *prefix_range((KIND, "checked")), timeout=timeout)
        if is_chosen(row)
    ]
    await commit_all(store, changes, timeout=timeout)


def listed_in(row: Row) -> Listed:
    """Decode a list's row. Raises DataLossError."""
    return decode_row(row.value, Listed, "a list of LangGraph's store")


def item_time(row: Row | None) -> int | None:
    """Return when an item was last put; None: there is none, or it is not readable."""
    if row is not None:
        with suppress(DataLossError):
            return microseconds(value_in(row).updated_at)
    return None


def valid_check(row: Row | None) -> Checked | None:
    """Return the check in a row; None: it no longer holds."""
    checked = None if row is None else decode_row(row.value, Checked, "a check of LangGraph's store")
    return checked if checked and 0 <= records.now_ms() - checked.at_ms < _CHECKED_MS else None


def list_rows(key: bytes, time_us: int, owner: str | None, *, is_late: bool = False) -> list[Put]:
    """Return the puts that list an item."""
    value = encode_row(Listed(key, time_us, is_late))
    return [Put(each, value, owner=owner) for each in _list_keys(key, time_us)]


def unlist(key: bytes, times_us: Iterable[int | None]) -> list[Delete]:
    """Return the deletes of the rows that list an item at these times."""
    times = [time_us for time_us in times_us if time_us is not None]
    return [Delete(each) for time_us in times for each in _list_keys(key, time_us)]


def repairs(key: bytes, row: Row | None, times_us: Collection[int]) -> list[Change]:
    """Return the changes that make the lists fit an item, which they have at these times.

    `row`: the item; None: it is gone. The changes are refused if it has been written since.
    """
    time_us = item_time(row)
    same = (unmoved(key, row),)
    changes = [Change(same, tuple(unlist(key, [each]))) for each in times_us if each != time_us]
    if row is not None and time_us is not None and time_us not in times_us:
        checks = (Delete(checked_key(each)) for each in _lists_of(key))  # its writer may have left out others
        changes.append(Change(same, (*list_rows(key, time_us, row.owner, is_late=True), *checks)))
    return changes


async def force_checks(store: Store) -> None:
    """Make the next searches check their lists. Call this after writing items without their rows."""
    with suppress(PermissionDeniedError):  # then the checks run out, or `upkeep` lists the items
        await delete_checks(store, lambda _: True, None)


def _list_keys(key: bytes, time_us: int) -> list[bytes]:
    suffix = _list_suffix(key, time_us)
    return [_list_prefix(each) + suffix for each in _lists_of(key)]


@lru_cache(maxsize=256)
def _list_prefix(namespace: Namespace) -> bytes:
    return pack((KIND, "list", _hash(pack(namespace))))


def _list_suffix(key: bytes, time_us: int) -> bytes:
    return pack((-time_us, _hash(key)))


def _lists_of(key: bytes) -> list[Namespace]:
    namespace = namespace_of(key)
    return [namespace[:depth] for depth in range(min(len(namespace), DEPTH_MAX) + 1)]


def _hash(raw: bytes) -> bytes:
    return blake2b(raw, digest_size=16).digest()
