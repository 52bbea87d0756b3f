"""Counters: a whole number under one key, as decimal text."""

from __future__ import annotations

import re

import raftstate
from raftstate._util.sync_wrapper import SyncWrapper, blocking, repr_of_async
from raftstate.client.shared.writer import Edited, change
from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.protocol import limits
from raftstate.protocol.limits import Key
from raftstate.protocol.types import Timeout

TOTAL_MIN = -(1 << 63)
TOTAL_MAX = (1 << 63) - 1
"""Other languages can read every total."""
_DECIMAL = re.compile(rb"\s*[-+]?[0-9]{1,19}\s*")


class AsyncCounter:
    """A whole number that many programs add to. `AsyncClient.counter` makes it.

        used = store.counter("usage/acme")
        total = await used.add(412)

    Its key holds decimal text, and a missing key counts as 0. If the key holds something else, `get` and
    `add` raise `InvalidArgumentError`. Each `timeout` is in seconds, for the whole call; None: the client's.
    """

    def __init__(self, store: raftstate.AsyncClient | raftstate.AsyncTogether, key: Key) -> None:
        self._store = store
        self._key = limits.encode_key(key)

    def __repr__(self) -> str:
        return f"<AsyncCounter {self._key!r}>"

    async def add(
        self,
        amount: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        timeout: Timeout = None,
    ) -> int:
        """Add to the total, exactly once. Concurrent calls of one client share a write.

        Args:
            amount: a whole number; a negative one subtracts.
            at_least: refuse if the new total would be below this.
            at_most: refuse if the new total would be above this.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The total just after this addition.

        Raises:
            ConflictError: the new total would be out of these bounds, or beyond 64 bits with a sign. Nothing
                was added. `detail["total"]` is the present one.
            IndefiniteError: the write was sent, and its outcome is unknown. Another call may count twice.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        amount = _check(amount, "amount")
        least = TOTAL_MIN if at_least is None else _check(at_least, "at_least")
        most = TOTAL_MAX if at_most is None else limits.check_count(at_most, "at_most", least, TOTAL_MAX)

        def edit(value: bytes | None) -> Edited[int]:
            before = self._total_in(value)
            total = before + amount
            if not least <= total <= most:
                bound = f"below {least}" if total < least else f"above {most}"
                raise ConflictError(
                    f"the counter {self._key!r:.200} is at {before}, so adding {amount} would leave it"
                    f" {bound}; nothing was added",
                    detail={"total": before},
                )
            return b"%d" % total if amount else None, total

        return await change(self._store, self._key, edit, timeout)

    async def get(self, *, timeout: Timeout = None) -> int:
        """Return the total."""
        pair = await self._store.get(self._key, timeout=timeout)
        return self._total_in(pair.value if pair else None)

    async def set(self, total: int, *, timeout: Timeout = None) -> None:
        """Replace the total, whatever the key holds."""
        value = b"%d" % _check(total, "total")
        await change(self._store, self._key, lambda _: (value, None), timeout)

    async def delete(self, *, timeout: Timeout = None) -> bool:
        """Delete the key, so that the total is 0. Return whether the key existed."""
        return bool((await self._store.delete(self._key, timeout=timeout)).deleted)

    def _total_in(self, value: bytes | None) -> int:
        if value is not None and not _DECIMAL.fullmatch(value):
            raise InvalidArgumentError(
                f"the key {self._key!r:.200} is no counter: its {len(value):,} bytes are not a whole number"
                " in decimal text. Use another key, or replace the value by `set`",
                field="key",
            )
        return int(value or 0)


def _check(number: int, field: str) -> int:
    return limits.check_count(number, field, TOTAL_MIN, TOTAL_MAX)


class Counter(SyncWrapper[AsyncCounter]):
    """A counter for threads; see `AsyncCounter`. `Client.counter` makes it."""

    __repr__ = repr_of_async
    add = blocking(AsyncCounter.add)
    get = blocking(AsyncCounter.get)
    set = blocking(AsyncCounter.set)
    delete = blocking(AsyncCounter.delete)
