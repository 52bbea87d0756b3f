"""Tests the check of delivered events: it counts missing, repeated, disordered and foreign ones."""

from __future__ import annotations

from tests.system.processes.watch_load import Verdict, Written, judge

WRITTEN = Written(
    prefixes=2,
    # Serials 0 and 1 are one transaction. Serials 0 and 1, 4 and 5 belong to prefix 0; 2 and 3 to prefix 1.
    acknowledged={0: 2, 1: 2, 2: 3, 4: 4},
    unknown={6},
    # Serial 8 was refused.
)


def test_each_event_once_and_in_order_is_sound() -> None:
    seen = [(0, 2, 0), (1, 3, 2), (0, 2, 1), (0, 4, 4)]
    verdict = judge(seen, 2, WRITTEN)
    assert verdict == Verdict(delivered=4, missing=0, disordered=0, foreign=0)
    assert verdict.is_sound


def test_a_write_with_an_unknown_outcome_may_be_missing() -> None:
    seen = [(0, 2, 0), (0, 2, 1), (0, 4, 4), (1, 3, 2), (1, 5, 6)]
    assert judge(seen, 2, WRITTEN).is_sound


def test_missing_events_are_counted_for_each_watch() -> None:
    assert judge([(0, 2, 0), (2, 2, 0)], 3, WRITTEN) == Verdict(2, 2 + 1 + 2, 0, 0)


def test_repeated_and_early_events_are_disordered() -> None:
    seen = [(0, 2, 1), (0, 2, 0), (0, 4, 4), (0, 4, 4)]
    assert judge(seen, 1, WRITTEN) == Verdict(delivered=4, missing=1, disordered=2, foreign=0)


def test_refused_writes_other_prefixes_and_other_revisions_are_foreign() -> None:
    seen = [(0, 2, 0), (0, 2, 1), (0, 3, 2), (0, 4, 8), (0, 5, 4)]
    assert judge(seen, 1, WRITTEN) == Verdict(delivered=5, missing=1, disordered=0, foreign=3)
