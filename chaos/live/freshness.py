"""Judges the bounded reads, mirrors and watches of a run, and measures each node's lag.

A read must include every write that was acknowledged before its invoke minus its bound. Reads are judged by
their values, not by the revisions that nodes report: each write has a unique value, and the store's history
orders them. All times come from the clock of this process.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import msgspec

from chaos.history import Operation
from chaos.live.clients import ended_ns, written_value
from chaos.live.readers import BOUNDED, LAG_MS, MIRROR, Watched, as_of_ns


class Lag(NamedTuple):
    """The time from a write's acknowledgement until a node's watch showed it; 0: the watch was first."""

    acknowledged_ns: int
    ms: float


class NodeReads(msgspec.Struct, kw_only=True):
    """What the bounded reads, the mirror and the watch at one node saw."""

    node: str
    bounded: int
    """Bounded reads that were answered."""
    bounded_refused: int
    """Bounded reads that were refused, or timed out."""
    bounded_stale: int
    """Answers that lack a write which their bound covers, or have a value that the key never had."""
    mirrored: int
    """Reads of the mirror."""
    mirrored_stale: int
    first_stale_ms: float | None
    """When the first stale read of either kind began."""
    events: int
    """Events that the watch received."""
    missed: int
    repeated: int
    misplaced: int
    """Events that came out of order, or are not in the watched part of the store's history."""
    lag_ms: dict[str, float] | None
    """`p50`, `p99` and `max` of the lag, faults included; None: the node showed no acknowledged write."""
    timely_share: float | None
    """Share of the lags that are under 50 ms."""

    @property
    def stale(self) -> int:
        """The number of stale reads of both kinds."""
        return self.bounded_stale + self.mirrored_stale

    @property
    def wrong_events(self) -> int:
        """The number of events that were missed, repeated or misplaced."""
        return self.missed + self.repeated + self.misplaced

    def complaints(self) -> list[str]:
        """Return the promises that this node broke."""
        counts = {
            f"bounded reads at {self.node} were older than they said": self.bounded_stale,
            f"reads of the mirror at {self.node} were older than it said": self.mirrored_stale,
            f"events were missed by the watch at {self.node}": self.missed,
            f"events were repeated by the watch at {self.node}": self.repeated,
            f"events were out of place in the watch at {self.node}": self.misplaced,
        }
        return [f"{count:,} {what}" for what, count in counts.items() if count]


class Writes:
    """The writes of a run, against which reads and watches are checked.

    Args:
        operations: those of the load.
        stored: all values that were ever stored, in order.
    """

    def __init__(self, operations: Sequence[Operation], stored: Sequence[int]) -> None:
        self._stored = stored
        self._positions = {value: position for position, value in enumerate(stored)}
        self._by_value = {written_value(each): each for each in operations if each.f != "read"}
        self._newest: dict[str, list[tuple[int, int]]] = defaultdict(lambda: [(-1, -1)])
        """Key -> the time of each acknowledgement, and the highest position acknowledged until then."""
        self.last_acknowledged_ns = 0
        for write in sorted((each for each in self._by_value.values() if each.outcome == "ok"), key=ended_ns):
            newest = self._newest[write.key]
            position = self._positions.get(written_value(write), -1)  # a lost write is reported as such
            newest.append((ended_ns(write), max(position, newest[-1][1])))
            self.last_acknowledged_ns = ended_ns(write)

    def judge(self, node: str, reads: Sequence[Operation], watches: Sequence[Watched]) -> NodeReads:
        """Judge one node. It has several watches if it was added several times."""
        reads = [each for each in reads if each.node == node]
        watches = [each for each in watches if each.node == node]
        counts = Counter((read.consistency, read.outcome) for read in reads)
        stale = [read for read in reads if read.outcome == "ok" and self._is_stale(read)]
        wrong = sum(map(self._count_wrong_events, watches), Counter[str]())
        lags_ms = [lag.ms for lag in self.lags(node, watches)]
        return NodeReads(
            node=node,
            bounded=counts[BOUNDED, "ok"],
            bounded_refused=counts[BOUNDED, "fail"],
            bounded_stale=sum(read.consistency == BOUNDED for read in stale),
            mirrored=counts[MIRROR, "ok"],
            mirrored_stale=sum(read.consistency == MIRROR for read in stale),
            first_stale_ms=stale[0].invoke_ns / 1e6 if stale else None,
            events=sum(len(each.values) for each in watches),
            missed=wrong["missed"],
            repeated=wrong["repeated"],
            misplaced=wrong["misplaced"],
            lag_ms=percentiles(lags_ms) if lags_ms else None,
            timely_share=sum(each < LAG_MS for each in lags_ms) / len(lags_ms) if lags_ms else None,
        )

    def lags(self, node: str, watches: Sequence[Watched]) -> list[Lag]:
        """Return the lag of each acknowledged write that a node showed, ordered by acknowledgement."""
        lags = []
        for watched in (each for each in watches if each.node == node):
            for value, arrival_ns in zip(watched.values, watched.arrivals_ns, strict=True):
                write = self._by_value.get(value)
                if write is not None and write.outcome == "ok":
                    lags.append(Lag(ended_ns(write), max(0, arrival_ns - ended_ns(write)) / 1e6))
        return sorted(lags)

    def _is_stale(self, read: Operation) -> bool:
        newest = self._newest[read.key]
        _, due = newest[bisect_left(newest, as_of_ns(read), lo=1, key=lambda each: each[0]) - 1]
        if read.value is None:
            return due >= 0
        write = self._by_value.get(read.value)
        if write is None or write.key != read.key or read.value not in self._positions:
            return True
        return self._positions[read.value] < due

    def _count_wrong_events(self, watched: Watched) -> Counter[str]:
        first = 0 if watched.after is None else self._positions.get(watched.after, -1) + 1
        return count_wrong_events(
            self._stored[first:], watched.values, ended_early=watched.removed_ns is not None
        )


def count_wrong_events(
    stored: Sequence[Hashable], events: Sequence[Hashable], *, ended_early: bool = False
) -> Counter[str]:
    """Return how many of the stored changes a watch has `missed`, `repeated` and `misplaced`.

    A watch that has `ended_early` owes only the events before the last one that it sent.
    """
    position_of = {value: position for position, value in enumerate(stored)}
    expected, received = Counter(stored), Counter(events)
    positions = [position_of[value] for value in received if value in expected]
    due = Counter(stored[: max(positions, default=0)]) if ended_early else expected
    extra = received - expected
    repeated = sum(count for value, count in extra.items() if value in expected)
    swapped = sum(after < before for before, after in itertools.pairwise(positions))
    return Counter(
        missed=(due - received).total(), repeated=repeated, misplaced=extra.total() - repeated + swapped
    )


def percentiles(values: Sequence[float]) -> dict[str, float]:
    """Return `p50`, `p99` and `max` of at least one value."""
    ordered = sorted(values)
    return {"p50": ordered[len(ordered) // 2], "p99": ordered[len(ordered) * 99 // 100], "max": ordered[-1]}
