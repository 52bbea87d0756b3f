"""Splits many items into batches that fit one transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.change import batches

T = TypeVar("T")

TXN_ITEMS = 50
"""The most items in a batch. By default, an etcd takes 128 operations in a transaction."""
TXN_BYTES = 1_000_000
"""The most bytes in a batch. By default, an etcd takes 1.5 MiB in a transaction."""


ITEM_BYTES_MAX = 8_000_000
"""Limit of an item. A transaction of the store has at most 8 MiB, and may write more than the item."""


def in_batches(items: Sequence[T], size: Callable[[T], int]) -> Iterator[list[T]]:
    """Return the items in batches. An item larger than a batch gets one of its own.

    Args:
        items: any number.
        size: returns the bytes of an item.

    Raises:
        InvalidArgumentError: an item is too large. This is raised before the first batch is returned.
    """
    largest = max(map(size, items), default=0)
    if largest > ITEM_BYTES_MAX:
        raise InvalidArgumentError(
            f"one of {len(items)} takes {largest:,} bytes; the limit is {ITEM_BYTES_MAX:,}, and nothing was"
            " stored. Keep large data elsewhere, and its address here",
            field="items",
        )
    return batches(items, TXN_ITEMS, TXN_BYTES, size)
