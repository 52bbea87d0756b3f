"""The verdict of the scenario `models` finds each kind of damage."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from chaos.models import command
from chaos.models.member import Effect, Note
from chaos.models.verdict import Person, Run, StoredJob, judge

NOTES = [
    Note("logged in", "ann"),
    Note("asked", "ann", "ann/0"),
    Note("stepped", "ann", "ann/0", "yes"),
    Note("forgetting", "bob"),
    Note("forgot", "bob"),
]
ANN, NOBODY = Person(["ann/0", "yes"], [StoredJob("ann/0", "yes", 1)], ["ann"]), Person([], [], [])
FIRST, AGAIN = Effect("began", "0", "ann/0", token=5, at_s=1), Effect("began", "1", "ann/0", token=9, at_s=3)


@pytest.mark.parametrize(
    ("ann", "bob", "expected"),
    [
        (ANN, NOBODY, (True, 0, 0, 0)),
        (ANN._replace(sessions=[]), NOBODY, (False, 1, 0, 0)),
        (ANN._replace(messages=[], jobs=[]), NOBODY, (False, 1, 0, 0)),
        (ANN._replace(jobs=[StoredJob("ann/0", None, 1)]), NOBODY, (False, 1, 0, 0)),
        (ANN._replace(messages=["ann/0", "yes", "yes"]), NOBODY, (False, 0, 1, 0)),
        (
            ANN._replace(messages=["ann/0", "no"], jobs=[StoredJob("ann/0", "no", 2)]),
            NOBODY,
            (False, 0, 1, 0),
        ),
        (ANN._replace(jobs=[]), NOBODY, (False, 0, 0, 1)),
        (ANN, NOBODY._replace(messages=["back"]), (False, 0, 0, 1)),
    ],
)
def test_the_verdict(ann: Person, bob: Person, expected: tuple[bool, int, int, int]) -> None:
    verdict = judge(Run(1, Counter(), NOTES, [], {"ann": ann, "bob": bob}, [FIRST]))
    assert (verdict.valid, verdict.lost, verdict.duplicated, verdict.violations) == expected


@pytest.mark.parametrize(
    ("others", "is_valid"),
    [
        ([], False),
        ([Effect("killed", "0", at_s=2)], True),
        ([Effect("leaving", "0", at_s=2)], True),
        ([Effect("lost its lease", "0", at_s=4)], True),
        ([Effect("killed", "0", at_s=4)], False),
        ([Effect("killed", "2", at_s=2)], False),
        ([Effect("lost its lease", "0", at_s=0)], False),
        ([Effect("stored", "0", "ann/0", token=5, at_s=1.5), Effect("killed", "0", at_s=2)], False),
    ],
)
def test_a_step_may_begin_again_only_if_its_member_lost_the_job(others: list[Effect], is_valid: bool) -> None:
    verdict = judge(Run(1, Counter(), NOTES, [], {"ann": ANN, "bob": NOBODY}, [AGAIN, FIRST, *others]))
    assert (verdict.valid, verdict.duplicated) == (is_valid, 0 if is_valid else 1)
    assert (verdict.steps_begun, verdict.steps_repeated) == (2, 1)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_a_short_run_finds_nothing(tmp_path: Path) -> None:
    assert command.run(tmp_path, seed=1, seconds=10, tell=print) != 1
    assert "0 lost, 0 duplicated" in (tmp_path / "report.html").read_text()
