"""Input that is far too deep or too large gets one clear line."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest

import raftstate
from raftstate._util.textfile import FILE_BYTES_MAX
from tests.support.commands import Run

DEEP = "[" * 100_000
TOO_DEEP, TOO_LARGE = "is nested too deeply", "is larger than the limit of 64 MiB"
DIGITS, HUGE = "9" * 5_000, "9" * 30
WORK = ["queue", "work", "os.path:basename", "--queue", "q" * 1_000]
"""Its queue's name is too long, so it starts nothing even if the check under test is broken."""
CASES = {
    "long version": (["txn", "--when", f"a version = {DIGITS}", "--then", "get a"], {}, "whole number"),
    "long condition": (["txn", "--when", DEEP, "--then", "get a"], {}, "is not a condition"),
    "long operation": (["txn", "--then", DEEP], {}, "is not an operation"),
    "open quote": (["txn", "--then", f"'{DEEP}"], {}, "No closing quotation"),
    "long minute": (["queue", "add", "q", "--id", "s", "--cron", f"{DIGITS} * * * *"], {}, "cron must"),
    "long step": (["queue", "add", "q", "--id", "s", "--cron", f"*/{DIGITS} * * * *"], {}, "cron must"),
    "threads": ([*WORK, "--concurrency", HUGE], {}, "at most 100,000 threads"),
    "processes": ([*WORK, "--processes", HUGE], {}, "at most 100,000 processes"),
    "deep value": (["queue", "add", "q", "[" * 900 + "]" * 900], {}, "within 500 levels"),
    "job": (["queue", "add", "q", DEEP], {}, TOO_DEEP),
    "message": (["queue", "send", "q", "j", "t", DEEP], {}, TOO_DEEP),
    "event": (["agent", "send", "a", "e", "--data", DEEP], {}, TOO_DEEP),
    "metadata": (["workflow", "list", "--metadata", f"k={DEEP}"], {}, TOO_DEEP),
    "deep settings": (["serve", "--config", "deep"], {}, TOO_DEEP),
    "deep variable": (["serve", "--config", "empty"], {"RAFTSTATE_PEER_ADDRESSES": DEEP}, TOO_DEEP),
    "huge settings": (["serve", "--config", "huge"], {}, TOO_LARGE),
    "keys": (["put", "k", "v"], {"RAFTSTATE_KEYS_FILE": "huge"}, TOO_LARGE),
    "token": (["put", "k", "v", "--url", "127.0.0.1:1"], {"RAFTSTATE_TOKEN_FILE": "huge"}, TOO_LARGE),
    "long line": (["serve", "--config", "long"], {}, "is not valid TOML"),
}


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTSTATE_URL", f"sqlite:///{tmp_path}/state.db")


@pytest.mark.gate
@pytest.mark.parametrize("name", CASES)
def test_it_is_refused_in_one_short_line(name: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    words, variables, expected = CASES[name]
    for file, text in {"deep": f"name = {DEEP}", "empty": "", "long": "name = " + "x" * 100_000}.items():
        Path(file).write_text(text)
    with Path("huge").open("wb") as huge:
        huge.truncate(FILE_BYTES_MAX + 1)
    Path("huge").chmod(0o600)
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    code, _, said = run(*words)
    [line] = [each for each in said.splitlines() if "a new store begins" not in each]
    assert (code, expected in line, len(line) < 1_000) == (2, True, True), line


@pytest.mark.gate
def test_the_300_levels_of_the_manual_work(run: Run) -> None:
    for id, data in (("lists", "[" * 300 + "]" * 300), ("dicts", '{"a":' * 300 + "1" + "}" * 300)):
        assert run("queue", "add", "q", data, "--id", id).code == 0
        assert json.loads(run("queue", "show", "q", id, "--json").out)["data"] == json.loads(data)


@pytest.mark.gate
def test_a_long_number_is_named_as_the_fault(run: Run) -> None:
    code, _, said = run("put", "k", "v", "--url", f"127.0.0.1:{DIGITS}")
    assert (code, "a port from 1 to 65535" in said) == (2, True), said
    code, _, said = run("queue", "add", "q", DIGITS)
    assert (code, "Integer value out of range" in said) == (2, True), said


@pytest.mark.parametrize(
    ("data", "told"),
    [
        ('{"to": "ann",}', "trailing comma in object (byte 13)"),
        ("{to: 1}", "object keys must be strings (byte 1)"),
        ("yes", "invalid character (byte 0)"),
        ('{"to": "ann"', "truncated"),
        ('"\udcff"', "Invalid UTF-8"),
    ],
)
def test_wrong_json_gets_the_parser_s_error(run: Run, tmp_path: Path, data: str, told: str) -> None:
    code, _, said = run("queue", "add", "q", data, "--url", f"sqlite:///{tmp_path}/state.db")
    assert (code, told in said) == (2, True), said


@pytest.mark.gate
def test_a_command_of_a_group_treats_dashes_as_the_others_do(run: Run) -> None:
    assert run("queue", "add", "q", "-1", "--id", "j").code == 0
    assert json.loads(run("queue", "show", "q", "j", "--json").out)["data"] == -1
    code, _, said = run("queue", "show", "q", "-x")
    assert (code, "put -- before" in said) == (2, True), said


@pytest.mark.gate
@pytest.mark.parametrize(
    "words",
    ["queue show q --limit", "agent list --limit", "workflow prune w --older-than-days"],
)
def test_a_huge_limit_or_age_works_like_any_large_one(run: Run, words: str) -> None:
    with raftstate.connect() as store:
        store.queue("q").add()
        for number in range(2):
            store.workflow("w").checkpoint(number)
    large = run(*words.split(), "1000")
    assert (large.code, run(*words.split(), HUGE)) == (0, large)


@pytest.mark.gate
@pytest.mark.parametrize("delay", [HUGE, "inf"])
def test_a_huge_delay_counts_as_100_years(run: Run, delay: str) -> None:
    assert run("queue", "add", "q", "--id", "j", "--delay", delay).code == 0
    with raftstate.connect() as store:
        job = store.queue("q").job("j")
    assert round((job.due_at - job.created_at) / timedelta(days=365)) == 100
