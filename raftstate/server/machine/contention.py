"""Counts transactions, and those whose compares have failed, for metrics and `doctor`.

The counts are in this node's memory alone. No result, row or digest depends on them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

KEYS_MAX = 32
"""A tally names up to twice this many keys. Then it keeps this many: those with the most failures."""


class Tally:
    """Numbers of transactions. One thread adds to them, and others may read."""

    def __init__(self) -> None:
        self.txns = 0
        self.failed = 0
        self.by_key = Counter[bytes]()
        """The failures, by the key of the first compare that has failed. It is replaced, never changed."""

    def add(self, txns: int, failed_keys: Sequence[bytes]) -> None:
        """Count transactions. `failed_keys` has a key for each that has failed."""
        self.txns += txns
        if failed_keys:
            self.failed += len(failed_keys)
            by_key = self.by_key.copy()
            by_key.update(failed_keys)
            if len(by_key) > 2 * KEYS_MAX:
                by_key = Counter(dict(by_key.most_common(KEYS_MAX)))
            self.by_key = by_key


class Contention:
    """The totals since the node's start, and the tallies of the last and the current period."""

    def __init__(self) -> None:
        self.txns = 0
        self.failed = 0
        self.periods = Tally(), Tally()

    def add(self, txns: int, failed_keys: Sequence[bytes]) -> None:
        """Count the transactions of one call of apply; see `Tally.add`."""
        self.txns += txns
        self.failed += len(failed_keys)
        self.periods[1].add(txns, failed_keys)

    def begin_period(self) -> None:
        """Forget the older period."""
        self.periods = self.periods[1], Tally()

    def hottest(self) -> tuple[bytes, int]:
        """Return the key with the most failures in both periods, and at least how many; (b"", 0): none."""
        last, current = self.periods
        return next(iter((last.by_key + current.by_key).most_common(1)), (b"", 0))
