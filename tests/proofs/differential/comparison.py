"""Decides whether two answers are equivalent.

Everything must be equal, except:
- the message of a refusal; its kind must be equal;
- the order of pairs whose sort keys are equal. If a limit leaves out some of these pairs, either store may
  choose which;
- deletions at the revision of the last compaction, for a watch that starts exactly there: etcd 3.4 drops them
  with the earlier history (etcd-io/etcd#18089), and our node keeps them.
"""

from __future__ import annotations

from itertools import groupby

from tests.proofs.differential.operations import (
    Answer,
    Range,
    RangeAnswer,
    Refusal,
    Reply,
    Request,
    Txn,
    TxnAnswer,
    WatchAnswer,
)


def same(request: Request, one: Reply, other: Reply) -> bool:
    """Return whether two replies to the same request are equivalent."""
    return one.revision == other.revision and _same_answer(request, one.answer, other.answer)


def same_watch(start: int, compacted: int, one: WatchAnswer, other: WatchAnswer) -> bool:
    """Return whether both stores sent equivalent events to a watch that began at `start`.

    `compacted`: the revision of the last compaction when the watches were opened.
    """
    if "late" in (one.ending, other.ending):
        return False
    if start != compacted:
        return one == other
    return _without_deletions_at(start, one) == _without_deletions_at(start, other)


def _same_answer(request: Request, one: Answer, other: Answer) -> bool:
    match request, one, other:
        case _, Refusal(), Refusal():
            return one.kind == other.kind
        case Range(), RangeAnswer(), RangeAnswer():
            return _same_range(request, one, other)
        case Txn(), TxnAnswer(), TxnAnswer():
            if one.succeeded != other.succeeded or len(one.responses) != len(other.responses):
                return False
            branch = request.success if one.succeeded else request.failure
            return all(map(_same_answer, branch, one.responses, other.responses))
        case _:
            return type(one) is type(other) and one == other


def _same_range(asked: Range, one: RangeAnswer, other: RangeAnswer) -> bool:
    if asked.target == "key":
        return one == other
    if (one.more, one.count, len(one.kvs)) != (other.more, other.count, len(other.kvs)):
        return False

    # Replies without values sort by value too, but all values look equal here. `runner` checks their order.
    places = [getattr(kv, asked.target) for kv in one.kvs]
    if places != [getattr(kv, asked.target) for kv in other.kvs]:
        return False
    end = 0
    for _, tied in groupby(places):
        start, end = end, end + len(list(tied))
        is_cut = one.more and end == len(places)
        if not is_cut and sorted(one.kvs[start:end]) != sorted(other.kvs[start:end]):
            return False
    return True


def _without_deletions_at(revision: int, answer: WatchAnswer) -> WatchAnswer:
    kept = [event for event in answer.events if event.kind != "delete" or event.kv.mod_revision != revision]
    return answer._replace(events=kept)
