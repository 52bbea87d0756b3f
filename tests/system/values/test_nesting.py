"""A value at the limit of nesting is read back, changed and shown, under Python's default recursion limit."""

from __future__ import annotations

import json
import tracemalloc
from datetime import UTC, datetime
from typing import Any

import pytest

import raftstate
from raftstate.admin.indenting import indented_lines
from raftstate.models.codec import codec, diff
from raftstate.models.codec.nesting import LEVELS_MAX
from tests.support.commands import Run
from tests.support.nested import LEVELS, fill, nested

CORES = {"text": "the core", "time": datetime(2027, 1, 1, tzinfo=UTC)}
COMMANDS = (
    "queue show",
    "queue show q 1",
    "queue timeline q 1",
    "conversation show c",
    "workflow show w",
    "workflow restore w",
    "workflow diff w first",
    "workflow events w",
    "workflow timeline w",
    "agent list",
    "agent show a",
    "agent history a",
    "memory show m",
)


@raftstate.job(retries=0)
def typed(job: raftstate.JobContext, data: Any) -> Any:
    return job.step("echo", lambda: data)


@pytest.mark.slow
@pytest.mark.parametrize(("level", "core"), [("list", "text"), ("dict", "time")])
def test_a_value_at_the_limit_is_read_and_shown(level: str, core: str, run: Run, tmp_path) -> None:
    url = f"sqlite:///{tmp_path}/state.db"
    with raftstate.connect(url, timeout=60) as store:
        fill(store, level, CORES[core])
    for command in COMMANDS:
        for options in (), ("--json",):
            done = run(*command.split(), *options, "--url", url, "--timeout", 60)
            assert done.code == 0, (command, done.err)


def test_a_typed_job_takes_plain_data_at_the_limit_and_refuses_what_it_could_not_restore(tmp_path) -> None:
    value = nested(LEVELS["dict"], LEVELS_MAX)
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db", timeout=60) as store:
        job = store.queue(typed).add(value)
        store.work(typed, until_empty=True)
        assert diff.same(job.result(), value)
        with pytest.raises(raftstate.InvalidArgumentError, match="reach Python's recursion limit sooner"):
            store.queue(typed).add(nested(LEVELS["dict"], LEVELS_MAX, CORES["time"]))


@pytest.mark.parametrize("core", CORES)
@pytest.mark.parametrize("level", ["dict", "list"])
def test_one_level_more_is_refused(level: str, core: str) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match="too deeply; keep it within 500 levels"):
        codec.encode(nested(LEVELS[level], LEVELS_MAX + 1, CORES[core]))


@pytest.mark.gate
@pytest.mark.parametrize("level", ["dict", "list"])
def test_states_at_the_limit_are_merged(level: str) -> None:
    base, ours, theirs, both = (
        nested(LEVELS[level], LEVELS_MAX - 1, core) for core in ({}, {"a": 1}, {"b": 2}, {"a": 1, "b": 2})
    )
    merged, undecided = diff.merge(base, ours, theirs)
    assert (diff.same(merged, both), undecided) == (True, [])


def peak_bytes(call) -> int:
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_long_keys_take_no_memory_for_each_level_below_them() -> None:
    value = nested(lambda inner: {"k" * 2_000: inner}, LEVELS_MAX, CORES["time"])  # 1 MB
    assert peak_bytes(lambda: codec.encode(value)) < 10_000_000


@pytest.mark.gate
def test_a_page_indents_only_what_it_shows() -> None:
    formats = pytest.importorskip("raftstate.ui.formats")
    value = nested(LEVELS["list"], LEVELS_MAX - 1, [0] * 50_000)  # 50 MB if it is indented
    text = json.dumps(value)
    assert peak_bytes(lambda: formats.pretty(value)) < 5_000_000
    assert peak_bytes(lambda: formats.reformatted(text)) < 5_000_000


@pytest.mark.parametrize(
    "value", [1, "a", [], {'"]\\': [[], {}, "[,: ", -1.5e30, None, {"é": [True]}], "": {}}]
)
def test_lines_are_indented_as_json_does_it(value: object) -> None:
    assert [*indented_lines(json.dumps(value))] == json.dumps(value, indent=2).split("\n")
