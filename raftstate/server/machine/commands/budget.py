"""Limits on what a batch may read and answer, and on the work of one call of apply.

The limits of a batch are part of the machine's rules, so all nodes must count alike. Reads for a command that
is later refused count, too. The limit of a call belongs to the caller and affects no result.

Keys count by their weight (`limits.key_weight`), which is 1 unless they are long.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice
from operator import itemgetter
from typing import TypeVar

from raftstate.server.machine.limits import (
    ANSWERS_BYTES_MAX,
    BATCH_PAIRS_MAX,
    COMMAND_PAIRS_MAX,
    KEY_WEIGHT_MAX,
    PAIR_OVERHEAD_BYTES_MAX,
    RANGE_DELETE_KEYS_MAX,
    TXN_READ_KEYS_MAX,
    WEIGHT_NOTE,
    key_weight,
    total_weight,
)
from raftstate.server.machine.types import Answer, DeleteDone, Fault, KeyValue, LongApply, PutDone, exhausted

RESPONSE_OVERHEAD_BYTES_MAX = 32
"""The maximum overhead of a transaction's operation in an answer, besides its pairs, in any encoding."""
RESPONSE_MEMORY_BYTES = 128
"""The memory of a transaction's response, beyond its bytes. Sessions count by this, so it is a rule of the
machine.
"""
PAIR_MEMORY_BYTES = 192
"""The same for a pair. It is a rule of the machine, too."""
PAST_RANGE_KEYS = 1_000
"""The fixed cost of reading a range of the past, besides the rows that it reads. It accounts for compacted
rows that are not swept yet, which differ from node to node.
"""
_KEY_WORK = 4_096
"""The cost of a key in a range, expressed as bytes of values that are read and not returned."""
_OPERATION_WORK = 1_024
"""The cost of a transaction's compare or operation, in the same unit."""
_KEY = itemgetter(0)

Row = TypeVar("Row")


class ReadsSpentError(Exception):
    """A read of the past has used up the batch's limit. `fault` is the refusal."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.message)
        self.fault = fault


class Budget:
    """The remaining limits of the current batch and of the call of apply.

    Args:
        keys_at_once_max: how many keys ranges may cover before `LongApply` is raised; None: no limit.
    """

    def __init__(self, keys_at_once_max: int | None = None) -> None:
        self._work_left = None if keys_at_once_max is None else keys_at_once_max * _KEY_WORK
        self._earlier_bytes = 0
        self.answer_bytes = 0
        self.pairs = 0
        self.begin_batch()

    def begin_batch(self) -> None:
        """Reset the limits for the next batch."""
        self._earlier_bytes = self.made_bytes
        self.answer_bytes = 0
        """The size of the pairs read for this batch's answers, as counted by `pair_bytes`."""
        self.pairs = 0
        """The number of those pairs."""
        self._deletes_left = RANGE_DELETE_KEYS_MAX
        self._reads_left = TXN_READ_KEYS_MAX
        self._weight_note = ""
        """Ends the refusals by these two limits, once the batch has met a long key."""
        self.begin_command()

    def begin_command(self) -> None:
        """Reset the limit of pairs for the next command."""
        self._command_end_bytes = self.answer_bytes + ANSWERS_BYTES_MAX
        self._command_end_pairs = self.pairs + COMMAND_PAIRS_MAX

    # -- pairs

    def add_previous(self, pair: KeyValue) -> None:
        """Count a previous pair. Raises `LongApply`."""
        self.answer_bytes += pair_bytes(pair)
        self.pairs += 1
        self._spend(len(pair.value))

    def has_many_pairs(self, repeated: int) -> bool:
        """Return whether no further command of the batch may run, given the pairs read and this many
        repeated.
        """
        return self.pairs + repeated > BATCH_PAIRS_MAX // 2

    def check_pairs(self) -> Fault | None:
        """Return a fault if the previous pairs read for the command are too many or too large."""
        if self.answer_bytes > self._command_end_bytes:
            return exhausted(
                f"previous pairs may have {ANSWERS_BYTES_MAX} bytes in all, these have more; "
                "delete without prev_kv, or in parts",
                "prev_kv",
            )
        if self.pairs > self._command_end_pairs:
            return exhausted(
                f"one command may answer {COMMAND_PAIRS_MAX} pairs, with these previous pairs it has more; "
                "delete without prev_kv, or in parts",
                "prev_kv",
            )
        return None

    def add_pairs(self, pairs: list[KeyValue]) -> Fault | None:
        """Count the pairs of a transaction's range. Return a fault if there are too many or they are too
        large.
        """
        self.answer_bytes += sum(map(pair_bytes, pairs))
        self.pairs += len(pairs)
        if self.pairs > self._command_end_pairs:
            return exhausted(
                f"a transaction may answer {COMMAND_PAIRS_MAX} pairs, with this range it has more; read it "
                "outside of the transaction, in parts, or with a limit or count_only",
                "range",
            )
        return None if self.answer_bytes <= self._command_end_bytes else self.range_fault()

    def range_fault(self) -> Fault:
        """Return the fault for a range with too many pairs for a transaction."""
        return exhausted(
            f"the pairs that a transaction answers may have {ANSWERS_BYTES_MAX} bytes in all, and with this "
            "range they have more; read it outside of the transaction, in parts, or with keys_only",
            "range",
        )

    def add_responses(self, count: int) -> None:
        """Count operations of a transaction, whose answers take some bytes even without pairs."""
        self.answer_bytes += count * RESPONSE_OVERHEAD_BYTES_MAX

    # -- keys

    @property
    def pairs_end(self) -> int:
        """Limit for reading pairs: one more than the command may return, so that an excess is noticed."""
        return 1 + max(0, self._command_end_pairs - self.pairs)

    @property
    def deletes_end(self) -> int:
        """Scan limit for range deletes: one more than allowed, so that an excess is noticed."""
        return self._scan_limit(self._deletes_left)

    @property
    def reads_end(self) -> int:
        """Scan limit for keys that are read or compared, like `deletes_end`."""
        return self._scan_limit(self._reads_left)

    def take(self, rows: Iterator[tuple[bytes, Row]], scan_limit: int) -> tuple[list[tuple[bytes, Row]], int]:
        """Return the first rows whose keys weigh as much as a scan limit, or all rows. Also return their
        weight.
        """
        taken: list[tuple[bytes, Row]] = []
        weight = 0
        while weight < scan_limit:
            count = max(1, (scan_limit - weight) // KEY_WEIGHT_MAX)  # only a single key can pass the limit
            part = list(islice(rows, count))
            taken += part
            weight += total_weight(list(map(_KEY, part)))
            if len(part) < count:
                break
        if weight > len(taken):
            self._weight_note = WEIGHT_NOTE
        return taken, weight

    def count_deletes(self, count: int) -> Fault | None:
        """Count the keys of a range delete. Return a fault if the batch has covered too many.

        Raises `LongApply`.
        """
        self.spend(count)
        left, self._deletes_left = self._deletes_left, max(0, self._deletes_left - count)
        if count <= left:
            return None
        return exhausted(
            f"the range deletes of a batch may meet {RANGE_DELETE_KEYS_MAX} keys, and this range "
            f"holds more than the {left} left; delete it in parts, each in a batch of its own"
            + self._weight_note,
            "range_end",
        )

    def count_lease_keys(self, key_count: int, extra_weight: int) -> Fault | None:
        """Count the keys of a revoked lease, like `count_deletes`."""
        count = key_count + extra_weight
        if extra_weight:
            self._weight_note = WEIGHT_NOTE
        self.spend(count)
        left, self._deletes_left = self._deletes_left, max(0, self._deletes_left - count)
        if count <= left:
            return None
        return exhausted(
            f"the range deletes and revokes of a batch may meet {RANGE_DELETE_KEYS_MAX} keys, and this lease "
            f"holds {count} where {left} were left; revoke it in a batch of its own{self._weight_note}",
            "id",
        )

    def count_reads(self, count: int) -> Fault | None:
        """Count the keys of a transaction's range. Return a fault if the batch has covered too many.

        Raises `LongApply`.
        """
        self.spend(count)
        left, self._reads_left = self._reads_left, max(0, self._reads_left - count)
        if count <= left:
            return None
        return exhausted(
            f"the ranges that the transactions of a batch read or compare may look at {TXN_READ_KEYS_MAX} "
            f"keys, and this one looks at more than the {left} left; read it outside of a transaction, or in "
            f"parts{self._weight_note}",
            "range_end",
        )

    def count_past_rows(self, rows: int) -> None:
        """Count the rows examined by a read of the past.

        Raises `ReadsSpentError`, `LongApply`.
        """
        self.spend(rows)
        self._count_past_reads(rows)

    def count_past_key(self, key: bytes) -> None:
        """Count the extra weight of a key that a read of the past has found. Raises as `count_past_rows`."""
        if extra_weight := key_weight(key) - 1:
            self._weight_note = WEIGHT_NOTE
            self.count_past_rows(extra_weight)

    def begin_past_range(self) -> None:
        """Count the fixed cost of a range of the past. Raises `ReadsSpentError`."""
        self._count_past_reads(PAST_RANGE_KEYS)

    def _count_past_reads(self, count: int) -> None:
        left, self._reads_left = self._reads_left, max(0, self._reads_left - count)
        if count > left:
            raise ReadsSpentError(
                exhausted(
                    f"the ranges that the transactions of a batch read may look at {TXN_READ_KEYS_MAX} keys"
                    " and, for earlier revisions, later changes of keys; each range there counts "
                    f"{PAST_RANGE_KEYS} more; this one looks at more than were left; read it outside of a "
                    f"transaction, or in parts{self._weight_note}",
                    "range_end",
                )
            )

    # -- the call of apply

    @property
    def made_bytes(self) -> int:
        """About the memory of all answers that the call has made, or has read from sessions."""
        return self._earlier_bytes + self.answer_bytes + self.pairs * PAIR_MEMORY_BYTES

    def add_stored(self, size_bytes: int) -> None:
        """Count a session's answers that are about to be read. Raises `LongApply`."""
        self._earlier_bytes += size_bytes
        self._spend(size_bytes)

    def spend(self, keys: int, value_bytes: int = 0) -> None:
        """Count keys, and bytes of values that are read but not returned, for the call. Raises
        `LongApply`.
        """
        self._spend(keys * _KEY_WORK + value_bytes)

    def spend_operations(self, count: int) -> None:
        """Count compares and operations of transactions, like `spend`."""
        self._spend(count * _OPERATION_WORK)

    def spend_sync(self) -> None:
        """Raise `LongApply` if there is any limit, because a sync may take any time."""
        if self._work_left is not None:
            raise LongApply("an entry waits for the disk")

    def _spend(self, work: int) -> None:
        if self._work_left is None:
            return
        self._work_left -= work
        if self._work_left < 0:
            raise LongApply("ranges, leases or transactions hold more than this call was allowed")

    def _scan_limit(self, left: int) -> int:
        return 1 + (left if self._work_left is None else min(left, self._work_left // _KEY_WORK))


def pair_bytes(pair: KeyValue) -> int:
    """Return the maximum size of a pair in an answer."""
    return len(pair.key) + len(pair.value) + PAIR_OVERHEAD_BYTES_MAX


def answer_bytes(answer: Answer) -> int:
    """Return the maximum size of an answer, as it was counted when it was made."""
    responses = 0 if answer.txn is None else len(answer.txn.responses)
    return responses * RESPONSE_OVERHEAD_BYTES_MAX + sum(map(pair_bytes, answer_pairs(answer)))


def answer_pairs(answer: Answer) -> list[KeyValue]:
    """Return all pairs in an answer."""
    if answer.txn is None:
        return answer.prev_kvs
    pairs: list[KeyValue] = []
    for response in answer.txn.responses:
        if not isinstance(response, PutDone):
            pairs += response.prev_kvs if isinstance(response, DeleteDone) else response.kvs
        elif response.prev_kv is not None:
            pairs.append(response.prev_kv)
    return pairs


def contains_key(answer: Answer, keys: Collection[bytes] | None) -> bool:
    """Return whether an answer contains a pair of one of these keys; None: of any key."""
    return any(keys is None or pair.key in keys for pair in answer_pairs(answer))
