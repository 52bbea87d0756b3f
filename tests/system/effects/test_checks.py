"""The checks find each kind of wrong effect in handwritten notes, and accept the real excuses."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tests.system.effects.checks import violations
from tests.system.effects.notes import Note
from tests.system.effects.play import Event, Played, Results
from tests.system.effects.programs import Child, Emit, Log, Map, Parallel, Program, Receive, Step, Try
from tests.system.effects.typed import EMITTED, receipt_for
from tests.system.effects.workers import Life

BODY = [
    Log("log"),
    Try("try", [Receive("approval")], "DeadlineError", [Step("refund")]),
    Parallel("group", "group", [[Step("charge")], [Step("mail", "flaky", fails=1)]]),
    Map("map", [Child("item", [Emit("emit"), Step("talk", streams=True)])]),
]
CHARGED = "began charge key, returned charge 7"


def broken_rules(
    *runs: str, worker: str = "steady", end: str = "ok", lines: int = 1, **typed: Any
) -> list[str]:
    """Check runs whose notes are separated by commas.

    `worker`: that of the first run. `typed`: fields of `Played`, for a typed program.
    """
    lives = {
        name: Life(Path(name), has_short_lease=name == "killed") for name in ("steady", "killed", "ending")
    }
    lives["ending"].notes, lives["ending"].exit_code = [Note("stopping", at_s=0)], 143
    notes = [
        Note(
            *text.split(maxsplit=2),
            run=f"job@{token}",
            worker="steady" if token else worker,
            at_s=100 * token + at + 1,
        )
        for token, run in enumerate(runs)
        for at, text in enumerate(["entered job", *re.split(", (?!names=)", run)])
    ]
    program, fields = (
        Program("tasks", BODY, is_typed=bool(typed)),
        {"followed": typed.get("events", [])} | typed,
    )
    played = Played(0, program, end, ["log"] * lines, notes, **fields)
    return [violation.rule for violation in violations(Results([played], lives, 0))]


@pytest.mark.parametrize(
    ("runs", "others", "expected"),
    [
        ([CHARGED, "answered charge 7"], {}, []),
        ([CHARGED, CHARGED], {}, ["a finished step ran again"]),
        ([CHARGED, CHARGED], {"worker": "killed"}, []),
        ([f"{CHARGED}, answered charge 7", CHARGED], {"worker": "killed"}, ["a finished step ran again"]),
        (["began charge key, cut charge", CHARGED], {}, ["a step was cut off"]),
        (["began charge key, aborted group, cut charge", CHARGED], {}, []),
        (["began mail, failed mail, began mail, returned mail"], {}, ["a step had too many attempts"]),
        ([CHARGED, "answered charge 8"], {}, ["a call returned a wrong result"]),
        (["refused mail FlakyError"], {}, []),
        (["refused charge IndefiniteError"], {}, ["a call raised an error that was not planned"]),
        (["caught try DeadlineError"], {}, ["`except DeadlineError` ran for an error that was not planned"]),
        ([f"called charge, {CHARGED}"], {"worker": "ending"}, ["a step began after SIGTERM"]),
        (["began charge other", CHARGED], {"worker": "killed"}, ["a step's idempotency key changed"]),
        ([f"{CHARGED}, began mail key, failed mail"], {}, ["steps share an idempotency key"]),
        (["called log, left job waits", "called log"], {"lines": 2}, ["a replay logged a line again"]),
        (["called log, left job FlakyError", "called log"], {"lines": 2}, []),
        (["called log, left job waits", "left job FlakyError", "called log"], {"lines": 2}, []),
        (["called log, answered log"], {"lines": 0}, ["a line is missing in the log"]),
        (["left job NonRetryableError", CHARGED], {}, ["a job ran again after NonRetryableError"]),
        ([CHARGED], {"end": "NoLeaderError"}, ["a job ended in a wrong way"]),
    ],
)
def test_the_checks(runs: list[str], others: dict[str, object], expected: list[str]) -> None:
    assert broken_rules(*runs, **others) == expected


EVENT = Event(EMITTED, "item", "emit")
RESET, TOKEN = Event("reset", "item/talk", None), Event("token", "item/talk", "a")
TALKED = "returned talk aa, answered talk aa"


@pytest.mark.parametrize(
    ("runs", "fields", "expected"),
    [
        ([f"answered map {[receipt_for('item')]}"], {"result": str(receipt_for("job"))}, []),
        (["answered map [{}]"], {}, ["a call returned a wrong result"]),
        (
            ["answered approval {}"],
            {"events": [Event("answered", "", {"name": "approval"})]},
            ["a call returned a wrong result"],
        ),
        ([CHARGED], {"result": "{}"}, ["a job has a wrong result"]),
        (["answered emit"], {"events": [EVENT]}, []),
        (["answered emit"], {"events": [EVENT, EVENT]}, ["an event was repeated"]),
        (["answered emit"], {"events": [EVENT._replace(source="")]}, ["an event is missing"]),
        ([TALKED], {"events": [RESET, TOKEN, RESET, TOKEN, TOKEN]}, []),
        ([TALKED], {"events": [RESET, TOKEN, TOKEN, TOKEN]}, ["a step's tokens are not its result"]),
        ([CHARGED], {"events": [EVENT], "followed": []}, ["a reader that reconnected saw another stream"]),
        (
            ["began refund, returned refund", "passed try"],
            {},
            ["both a handler and the code after its error ran"],
        ),
        (["refused charge JobCancelledError"], {}, ["a call raised an error that was not planned"]),
    ],
)
def test_the_checks_of_typed_jobs(runs: list[str], fields: dict[str, object], expected: list[str]) -> None:
    assert broken_rules(*runs, **{"events": []} | fields) == expected
