"""Judges the watches of etcd's clients, and whether those clients got enough done for a verdict.

Their registers and their lock are in the run's usual histories, which the checker judges.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence

import msgspec

from chaos.history import Operation
from chaos.live.etcd.locks import LOCK
from chaos.live.etcd.watches import Change, Received
from chaos.live.freshness import count_wrong_events

_WRONG = {
    "missed": "events were missed",
    "repeated": "events were repeated",
    "misplaced": "events were out of place",
    "split": "revisions came in parts",
    "overtaking": "progress messages overtook events",
    "backward": "progress messages went backward",
}


class EtcdVerdict(msgspec.Struct):
    """What the clients of etcd's API saw."""

    done: dict[str, int]
    """How often each thing happened that the run must test."""
    wrong: dict[str, dict[str, int]]
    """Watch -> how often it broke each promise. Promises that it kept are left out."""

    def complaints(self) -> list[str]:
        """Return the promises that were broken."""
        return [
            f"{count:,} {_WRONG[kind]} in the etcd watch {where}"
            for where, counts in self.wrong.items()
            for kind, count in counts.items()
        ]

    def untested(self) -> list[str]:
        """Return the reasons why the run shows too little."""
        return [f"etcd's clients had no {what}" for what, count in self.done.items() if not count]


def judge_etcd(
    operations: Sequence[Operation],
    locks: Sequence[Operation],
    watches: Sequence[Received],
    changes: Sequence[Change],
) -> EtcdVerdict:
    """Return the verdict. The arguments are the fields of a `Run`."""
    pinned = Counter((each.f, each.outcome) for each in operations if each.node != "all")
    locked = Counter((each.f, each.outcome) for each in locks if each.key == LOCK)
    messages = [message for each in watches for message in each.messages]
    done = {
        "gets": pinned["read", "ok"],
        "puts": pinned["write", "ok"],
        "swaps": pinned["cas", "ok"],
        "false compares": pinned["cas", "fail"],
        "refused writes": pinned["write", "fail"],
        "handovers of the lock": max(0, locked["acquire", "ok"] - 1),
        "writes under the lock": locked["guard", "ok"],
        "fenced-off writes": locked["guard", "fail"],
        "events": sum(len(each) for each in messages if isinstance(each, list)),
        "progress messages": sum(isinstance(each, int) for each in messages),
        "resumed watches": sum(max(0, each.streams - 1) for each in watches),
    }
    return EtcdVerdict(done, {each.where: _judge_watch(each, changes) for each in watches})


def _judge_watch(received: Received, changes: Sequence[Change]) -> dict[str, int]:
    revisions = [change.revision for change in changes]
    sizes = Counter(revisions)
    events: list[Change] = []
    split: set[int] = set()
    wrong = Counter[str]()
    for message in received.messages:
        if isinstance(message, int):
            newest = events[-1].revision if events else 0
            wrong["overtaking"] += bisect_right(revisions, message) > bisect_right(revisions, newest)
            wrong["backward"] += message < newest  # a client that resumed there would get events again
        else:
            parts = Counter(change.revision for change in message)
            split.update(revision for revision, size in parts.items() if size < sizes[revision])
            events += message
    wrong["split"] = len(split)
    return dict(count_wrong_events(changes, events) + wrong)
