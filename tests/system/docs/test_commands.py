"""Checks that all commands in README.md and docs/ exist and accept their options. No command runs."""

from __future__ import annotations

import argparse
import os
import re
import runpy
import subprocess
import sys
from typing import Any, NoReturn
from unittest.mock import patch

import pytest

from raftstate.cli.app import app
from tests.system.docs.pages import PAGES, ROOT, commands, words_of

OTHER_PROGRAMS = {
    "",  # the shell's `.`, which is no name of a file
    "docker",
    "etcdctl",
    "helm",
    "kubectl",
    "promtool",
    *(
        "chown",
        "cp",
        "curl",
        "export",
        "install",
        "journalctl",
        "kill",
        "mkdir",
        "mv",
        "nft",
        "pip",
        "python3",
        "rmdir",
        "scp",
        "sed",
        "sleep",
        "systemctl",
        "umask",
    ),
    "useradd",
}


def parse_by_cli(words: list[str]) -> None:
    """Parse the arguments of a `raftstate` command without running it. Raises the parser's errors."""
    command: Any = app
    name = "raftstate"
    while hasattr(command, "get_command"):
        name, *words = words
        command = command.get_command(None, name)
        assert command is not None, f"there is no command {name!r}"
    with patch.dict(os.environ):  # --token-file sets a variable, which later tests would read
        command.make_context(name, words).close()


class ParsedError(Exception):
    """Ends a program after it has parsed its arguments."""


def parse_by_module(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Run `python -m MODULE ...` until its arguments are parsed."""
    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_end(*arguments: Any, **options: Any) -> NoReturn:
        parse_args(*arguments, **options)
        raise ParsedError

    flag, module, *arguments = words
    assert flag == "-m"
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_end)
    monkeypatch.setattr(sys, "argv", [module, *arguments])
    monkeypatch.delitem(sys.modules, "tests.mutants", raising=False)  # a module, not a package
    monkeypatch.delitem(sys.modules, f"{module}.__main__", raising=False)
    with pytest.raises(ParsedError):
        runpy.run_module(module, run_name="__main__")


def described_targets() -> set[str]:
    """Return the targets of make, and their parts in the form `target.part`."""
    text = (ROOT / "Makefile").read_text() + (ROOT / "tools/parts.mk").read_text()
    return set(re.findall(r"^([a-z.-]+):.*##", text, re.MULTILINE))


def targets_in(line: str) -> set[str]:
    _, target, *words = words_of(line)
    parts = [part for word in words if word.startswith("PART=") for part in word[5:].split()]
    return {target, *(f"{target}.{part}" for part in parts if part != "list")}


@pytest.mark.parametrize("line", [pytest.param(line, id=place) for place, line, _ in commands()])
def test_a_command_exists_and_accepts_its_options(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    match words_of(line):
        case ["raftstate", *words]:
            parse_by_cli(words)
        case ["python", *words]:
            parse_by_module(words, monkeypatch)
        case ["make", *_]:
            assert targets_in(line) <= described_targets()
        case [program, *_]:
            assert program in OTHER_PROGRAMS, "no test knows this program"


def test_make_targets_in_the_text_exist() -> None:
    lines = [line for page in PAGES for line in re.findall(r"`(make [^`]+)`", page.read_text())]
    named = {target for line in lines for target in targets_in(line)}
    assert {"test", "test-all.ui"} <= named
    assert named - described_targets() == {"help"}


def test_the_help_of_make_has_each_described_target_in_a_group() -> None:
    listed = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    described = [target for target in described_targets() if "." not in target]
    assert sorted(re.findall(r"^  (\S+)", listed, re.MULTILINE)) == sorted(described)
    assert len(described) <= 15


def test_make_lists_the_parts_of_a_target_and_refuses_an_unknown_one() -> None:
    def make(part: str) -> tuple[int, list[str]]:
        done = subprocess.run(
            ["make", "-s", "setup", f"PART={part}"], cwd=ROOT, capture_output=True, text=True
        )
        return done.returncode, re.findall(r"^  (\S+)|no part (\w+)", done.stdout, re.MULTILINE)

    parts = [("dev", ""), ("tour", ""), ("all", "")]
    assert make("list") == (0, parts)
    assert make("tour ture") == (2, [("", "ture"), *parts])


def test_unknown_commands_and_options_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(AssertionError, match="there is no command 'putt'"):
        parse_by_cli(["putt", "a", "b"])
    with pytest.raises(Exception, match="No such option '--nodez'"):
        parse_by_cli(["dev", "--nodez", "3"])
    with pytest.raises(SystemExit):
        parse_by_module(["-m", "chaos", "sim", "--seedz", "3"], monkeypatch)
