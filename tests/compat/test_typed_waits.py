"""Typed jobs that wait since an earlier release come to their right ends, and no stored step runs again."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import pydantic
import pytest

import raftstate
from raftstate.migrations.jobs import migrate_jobs
from raftstate.models.queue.stored import rows
from tests.compat import typed, with_typed
from tests.compat.releases import NEWEST, each_with
from tests.compat.stored import places
from tests.compat.typed import Era, Receipt
from tests.compat.waits import TIMEOUT_S
from tests.migrations.stopping import stopping_after
from tests.models.memory_store import StoppedError
from tests.support.commands import Run


def before(*steps: str) -> list[Receipt]:
    return [Receipt(step, Era.BEFORE) for step in steps]


def after(*steps: str) -> list[Receipt]:
    return [Receipt(step, Era.AFTER) for step in steps]


FIRST = "99c2b6cc"
"""The first release with typed jobs."""
INVALID = ["ValidationError", [["int_parsing", "score"]]]
DECLINED = ["DeclinedError", [7, {"retry": False}]]
PAID = before("charge", "reserve", "box")

# Label -> the job's result or its error, for all jobs but the children that are done.
ENDS: dict[str, Any] = {
    "asking": [*PAID, *before("cup", "pen"), 5, *after("ship")],
    "answered": [*PAID, 3, *after("ship")],
    "mapping": [*PAID, *before("cup"), *after("paint", "pen"), 5, *after("ship")],
    "dead of a child": [*PAID, *before("cup"), *after("knife"), 5, *after("ship")],
    "not begun": [*after("charge", "reserve", "box"), 5, *after("ship")],
    "caught": [
        ["StepFailedError", "step 'keep' has failed for good: DeclinedError: declined with 51"],
        ["KeyError", "'sku'"],
        ["DeclinedError", [52, {"retry": False}]],
        INVALID,
        DECLINED,
        DECLINED,
        INVALID,
        ["WaitTimeoutError", None],
    ],
    "caught/knife": DECLINED,
    "caught/pack[1]": DECLINED,
    "caught/grade": INVALID,
    "calling": INVALID,
    "calling/grade": INVALID,
    "backing off": Receipt("charge", Era.AFTER),
    "undoing": "cancelled",
    "crashed": ["whole before", "cut after"],
}
# Its export drops the attributes of a dead job's error. These errors need them, so they become a
# `JobFailedError`. "calling" gets its child's error only after the import, so its handler does not run.
ENDS_OF_EXPORT = ENDS | dict.fromkeys(
    ["caught/knife", "caught/pack[1]", "caught/grade", "calling/grade", "calling"], "dead"
)

# Label -> the steps that run after the upgrade. Those of `AGAIN` had begun before it, and had not returned.
NEW_STEPS = {
    "asking": ["ship"],
    "answered": ["ship"],
    "mapping": ["ship", "thanks"],
    "mapping/pack[1]": ["paint"],
    "mapping/pack[2]": ["pen", "talk"],
    "dead of a child": ["ship", "thanks"],
    "dead of a child/pack[1]": ["knife"],
    "not begun": ["charge", "reserve", "ship", "thanks"],
    "not begun/box": ["box", "talk"],
    "backing off": ["charge"],
    "undoing": ["refund"],
    "crashed": ["cut"],
}
AGAIN = {"dead of a child/pack[1]: knife", "backing off: charge", "crashed: cut"}


def order_stream(thanks: str, box: str, *items: str) -> dict[str, str]:
    """Return the stream of an order, given whether each of its texts is from before or after the upgrade."""
    return {
        "": "<packing><progress><question><answered><end>",
        "thanks": f"<reset>thanks {thanks}",
        "box/talk": f"<reset>talk {box}",
        **{f"pack[{number}]/talk": f"<reset>talk {era}" for number, era in enumerate(items)},
    }


# Label -> source -> its tokens, and the kinds of its other events.
STREAMS = {
    "asking": order_stream("before", "before", "before", "before"),
    "answered": order_stream("before", "before"),
    "mapping": order_stream("after", "before", "before", "before", "after"),
    "dead of a child": order_stream("after", "before", "before", "before"),
    "not begun": order_stream("after", "after"),
    "caught": {"": "<end>"}
    | dict.fromkeys(["knife/talk", "pack[0]/talk", "pack[1]/talk"], "<reset>talk before"),
    "crashed": {"": "<end>", "whole": "<reset>whole before", "cut": "<reset>cut <reset>cut after"},
    **{label: {"": "<end>"} for label in ("calling", "backing off", "undoing")},
}


def end_of(job: raftstate.Job) -> Any:
    """Wait until a job has ended. Return its result, or describe its error."""
    try:
        return job.result(timeout=TIMEOUT_S)
    except (typed.DeclinedError, pydantic.ValidationError) as error:
        return typed.describe(error)
    except raftstate.JobFailedError:
        job.refresh()
        return job.status


def by_source(events: list[raftstate.StreamEvent]) -> dict[str, str]:
    """Return a stream in the form of `STREAMS`. Only the events of one source have a fixed order."""
    found: dict[str, str] = defaultdict(str)
    for event in events:
        found[event.source] += event.data if event.kind == "token" else f"<{event.kind}>"
    return found


def check_effects(old: list[str], new: list[str]) -> None:
    """Check which steps have run since the upgrade, and that a step that ran again had its old key."""
    steps = defaultdict(list)
    for label, step, _ in sorted(line.split(": ") for line in new):
        steps[label].append(step)
    assert steps == NEW_STEPS
    assert {line.rpartition(": ")[0] for line in new if line in old} == AGAIN


def check_stream(job: raftstate.Job, recorded: dict[str, Any]) -> None:
    """Check that a stream is whole, and that a reader of the release resumes where it has stopped."""
    events = list(job.events())
    assert by_source(events) == STREAMS[job.id]
    old, new = events[: len(recorded)], events[len(recorded) :]
    assert [(each.id, [each.source, each.kind, each.data]) for each in old] == [*recorded.items()]
    if old:
        assert list(job.events(after=old[-1].id)) == new


@pytest.mark.parametrize("release", each_with("typed.json", quick=(FIRST, NEWEST)))
@places
def test_typed_jobs_go_on_with_their_steps_errors_and_streams(
    release: Path, place: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    recorded = json.loads((release / "typed.json").read_text())[place]
    server = request.getfixturevalue("postgres") if place == "postgres" else None
    with (
        with_typed.opened(release / "typed.tar.xz", place, tmp_path, server) as (url, effects),
        raftstate.connect(url, timeout=60) as store,
    ):
        programs, old_effects = typed.Programs(effects, Era.AFTER), effects.read_text().splitlines()
        assert typed.read(store, programs) == recorded["jobs"]

        jobs = typed.jobs(store, programs)
        typed.unblock(jobs)
        ends = typed.work(url, programs.all, lambda: {label: end_of(jobs[label]) for label in ENDS})
        assert ends == (ENDS_OF_EXPORT if (release.name, place) == (FIRST, "export") else ENDS)

        check_effects(old_effects, effects.read_text().splitlines()[len(old_effects) :])
        assert set(typed.jobs(store, programs)) == {*jobs, "not begun/box"}
        for label in STREAMS:
            check_stream(jobs[label], recorded["streams"][label])


@pytest.mark.gate
@pytest.mark.sqlite
@pytest.mark.parametrize("release", each_with("typed.json", quick=(FIRST, NEWEST)))
@pytest.mark.parametrize("way", ["killed migration", "restore", "restore into", "restore jobs"])
def test_results_and_idempotency_keys_outlast_a_killed_migration_and_a_restore_of_old_rows(
    release: Path, way: str, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with with_typed.opened(release / "typed.tar.xz", "sqlite", tmp_path, None) as (url, effects):
        programs, old_effects = typed.Programs(effects, Era.AFTER), effects.read_text().splitlines()
        if way == "killed migration":
            monkeypatch.setattr(rows, "_REWRITTEN_AT_ONCE", 1)
            with raftstate.connect(url, timeout=60) as store, pytest.raises(StoppedError):
                store._run(migrate_jobs(stopping_after(5, store._async), None))
        else:
            assert run("backup", tmp_path / "backup", "--url", url).code == 0
            with raftstate.connect(url, timeout=60) as store:
                tops = [
                    f"{job.queue}:{job.id}" for job in typed.jobs(store, programs).values() if not job.parent
                ]
            url = f"embedded:{tmp_path / 'restored'}"
            target = {
                "restore": [tmp_path / "restored"],
                "restore into": ["--into", url, "--prefix", ""],
                "restore jobs": ["--into", url, *(f"--only=job:{each}" for each in tops)],
            }[way]
            restored = run("restore", tmp_path / "backup", *target)
            assert restored.code == 0, restored.err

        with raftstate.connect(url, timeout=60) as store:
            jobs = typed.jobs(store, programs)
            typed.unblock(jobs)
            assert (
                typed.work(url, programs.all, lambda: {label: end_of(jobs[label]) for label in ENDS}) == ENDS
            )
        check_effects(old_effects, effects.read_text().splitlines()[len(old_effects) :])
