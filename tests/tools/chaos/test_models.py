"""The verdict of the scenario `models` finds each kind of damage."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import raftstate
from chaos.models.member import Effect, Note, sleep_s
from chaos.models.play import SCENARIO, contents
from chaos.models.verdict import Jump, Person, Run, StoredJob, judge, summary

NOTES = [
    Note("logged in", "ann"),
    Note("asked", "ann", "ann/0"),
    Note("stepped", "ann", "ann/0", "yes"),
    Note("forgetting", "bob"),
    Note("forgot", "bob"),
    Note("kept", "", value="0"),
]
ANN, NOBODY = Person(["ann/0", "yes"], [StoredJob("ann/0", "yes", 1)], ["ann"]), Person([], [], [])
FIRST, AGAIN = Effect("began", "0", "ann/0", token=5, at_s=1), Effect("began", "1", "ann/0", token=9, at_s=3)
ASLEEP, DUE_S = Effect("sleeping", "0", "ann/0", at_s=5), 5 + sleep_s("ann/0")


def run_with(**changes: Any) -> Run:
    """Return a valid run, with some of its fields changed."""
    valid = {"notes": NOTES, "stored": {"ann": ANN, "bob": NOBODY}, "effects": [FIRST]}
    return Run(1, Counter(), **valid | {"archive": ["0"], "archived_jobs": {"0": "0"}} | changes)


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
    verdict = judge(run_with(stored={"ann": ann, "bob": bob}))
    assert (verdict.valid, verdict.lost, verdict.duplicated, verdict.violations) == expected


@pytest.mark.parametrize(
    ("others", "is_valid"),
    [
        ([], False),
        ([Effect("killed", "0", at_s=2)], True),
        ([Effect("leaving", "0", at_s=2)], True),
        ([Effect("lost its lease", "0", at_s=4)], True),
        ([Effect("set right", "0", at_s=4)], True),
        ([Effect("set right", "0", at_s=0)], False),
        ([Effect("refused", "0", at_s=2)], False),
        ([Effect("killed", "0", at_s=4)], False),
        ([Effect("killed", "2", at_s=2)], False),
        ([Effect("lost its lease", "0", at_s=0)], False),
        ([Effect("stored", "0", "ann/0", token=5, at_s=1.5), Effect("killed", "0", at_s=2)], False),
    ],
)
def test_a_step_may_begin_again_only_if_its_member_lost_the_job(others: list[Effect], is_valid: bool) -> None:
    verdict = judge(run_with(effects=[AGAIN, FIRST, *others]))
    assert (verdict.valid, verdict.duplicated) == (is_valid, 0 if is_valid else 1)
    assert (verdict.steps_begun, verdict.steps_repeated) == (2, 1)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"archive": []}, (False, 1, 0, 0)),
        ({"archive": ["0", "0"]}, (False, 0, 1, 0)),
        ({"archived_jobs": {}}, (False, 1, 0, 0)),
        ({"archived_jobs": {"0": "overwritten"}}, (False, 1, 0, 0)),
        ({"postponed": ["ann/0"]}, (False, 0, 0, 1)),
        ({"notes": [*NOTES, Note("caught", "ann", "ann/0", "ClockOffsetError()")]}, (False, 0, 0, 1)),
        ({"effects": [FIRST, ASLEEP, Effect("woke", "1", "ann/0", at_s=DUE_S - 0.02)]}, (False, 0, 0, 1)),
        (  # a replay reaches the sleep again, shortly before it ends
            {
                "effects": [
                    FIRST,
                    *(Effect(kind, "1", "ann/0", at_s=DUE_S) for kind in ("sleeping", "woke")),
                    ASLEEP,
                ]
            },
            (True, 0, 0, 0),
        ),
        ({"notes": NOTES[:-1]}, (None, 0, 0, 0)),
    ],
)
def test_the_verdict_on_wrong_clocks(
    changes: dict[str, Any], expected: tuple[bool | None, int, int, int]
) -> None:
    verdict = judge(run_with(**changes))
    assert (verdict.valid, verdict.lost, verdict.duplicated, verdict.violations) == expected


def test_the_summary_counts_the_jumps() -> None:
    jumps = [Jump("0", 9, True, True), Jump("0", -9, True, False), Jump("4", 9, False, False)]
    text = summary(judge(run_with(jumps=jumps)))
    assert "clocks jumped 3 times: 2 ahead, 1 behind, 2 with a limit, 1 without, 1 at a start" in text


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_a_short_run_finds_nothing(tmp_path: Path) -> None:
    assert SCENARIO.run(tmp_path, seed=1, seconds=10, tell=print) != 1
    assert "0 lost, 0 duplicated" in (tmp_path / "report.html").read_text()


async def test_an_archive_of_more_than_one_page_is_read_whole(store: raftstate.AsyncClient) -> None:
    chat, texts = store.conversation("archive"), [str(number) for number in range(101)]
    await asyncio.gather(*map(chat.append, texts))
    assert sorted(await contents(chat), key=int) == texts
