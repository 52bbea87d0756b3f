"""The scenario `values`: its verdict on good and bad histories, and a short real run."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.values.notes import Begun, Ended, Held, Lost, Note
from chaos.values.play import SCENARIO
from chaos.values.verdict import Fault, Run, judge, summary

_ids = itertools.count()
MS = 1_000_000


def call(kind: Any, at_ms: int, total: int = 0, outcome: Any = "ok", amount: int = 1) -> list[Note]:
    id = 0, next(_ids)
    return [Begun(id, kind, amount, at_ms * MS), Ended(id, outcome, total, (at_ms + 5) * MS)]


def hold(token: int, from_ms: int, to_ms: int) -> list[Note]:
    return [Held(0, token, from_ms * MS), Held(0, token, to_ms * MS)]


GOOD = Run(
    seed=1,
    faults=[Fault("kill the leader", 0, 5 * MS, 100 * MS, [0])],
    notes=[
        *call("add", 10, 1),
        *call("add", 20, outcome="unknown"),
        *call("add", 20, outcome="failed"),
        *call("read", 30, 2),
        *call("add", 40, 3),
        *call("update", 10, 1),
        *call("credit", 10, 2, amount=2),
        *call("credit", 20, outcome="refused", amount=-3),
        *call("take", 10, amount=20),
        *call("take", 20, outcome="refused"),
        *call("take", 1_000, amount=10),
        *(note for token in range(3) for note in hold(token, 10, 20)),
        *hold(3, 21, 30),
        Lost(0),
    ],
    hits=3,
    updates=1,
    credits=[0, 2],
)


def with_notes(notes: list[Note], **changes: Any) -> dict[str, Any]:
    return {"notes": GOOD.notes + notes, **changes}


def test_a_good_history_is_valid() -> None:
    verdict = judge(GOOD)
    assert (verdict.valid, verdict.holders_max, verdict.reasons) == (True, 3, [])


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"hits": 2}, "the history of the counter is not linearizable"),
        ({"hits": 4}, "the history of the counter is not linearizable"),
        (with_notes(call("read", 50, 2)), "the history of the counter is not linearizable"),
        (with_notes(call("add", 40, 3), hits=4), "the counter gave the total 3 to 2 calls"),
        (with_notes(call("add", 38, 2)), "the total 2, though it had been at 2 before"),
        ({"updates": 2}, "the history of the mapping is not linearizable"),
        ({"credits": [0, -1, 2]}, "the credits fell to -1"),
        (with_notes(call("credit", 30, -1, amount=-3), credits=[0, 2]), "the credits fell to -1"),
        ({"credits": [0, 2, 4]}, "the credits ended at 4"),
        (with_notes(call("take", 500, amount=7)), "gave 27 tokens in 0.49 s"),
        (with_notes(hold(4, 15, 15)), "the semaphore had 4 holders"),
        (
            {"faults": [Fault("kill a member", 0, 15 * MS, 2_000 * MS, [0])]},
            "no update of member 0 succeeded",
        ),
        ({"faults": [Fault("kill a member", 0, 31 * MS, 2_000 * MS, [0])]}, "member 0 got no place"),
        ({"faults": [replace(GOOD.faults[0], name="delay a member")]}, "member 0 starved"),
        ({"errors": ["member 0 ended"]}, "member 0 ended"),
    ],
)
def test_a_bad_history_is_not_valid(changes: dict[str, Any], reason: str) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert verdict.valid is False
    assert reason in summary(verdict)


def test_a_run_that_leaves_a_check_unused_is_unknown() -> None:
    verdict = judge(replace(GOOD, notes=GOOD.notes[:-1]))
    assert (verdict.valid, verdict.reasons) == (None, ["the run had no lost place"])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_shortest_run_is_not_invalid(tmp_path: Path) -> None:
    """A paused member may have had no place just then, which leaves the verdict unknown."""
    assert SCENARIO.run(tmp_path, seed=1, seconds=1, tell=print) in (0, 2)
    assert ": 0 violations, 0 errors" in (tmp_path / "report.html").read_text()
