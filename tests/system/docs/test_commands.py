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


@pytest.mark.parametrize("line", [pytest.param(line, id=place) for place, line, _ in commands()])
def test_a_command_exists_and_accepts_its_options(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    match words_of(line):
        case ["raftstate", *words]:
            parse_by_cli(words)
        case ["python", *words]:
            parse_by_module(words, monkeypatch)
        case ["make", target, *_]:
            assert re.search(rf"^{target}:.*##", (ROOT / "Makefile").read_text(), re.MULTILINE)
        case [program, *_]:
            assert program in OTHER_PROGRAMS, "no test knows this program"


def test_make_targets_in_the_text_exist() -> None:
    makefile = (ROOT / "Makefile").read_text()
    named = {target for page in PAGES for target in re.findall(r"`make ([a-z-]+)", page.read_text())}
    assert named
    assert {target for target in named if not re.search(rf"^{target}:.*##", makefile, re.MULTILINE)} == set()


def test_the_help_of_make_has_each_described_target_in_a_group() -> None:
    listed = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    described = re.findall(r"^([a-z-]+):.*##", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert sorted(re.findall(r"^  (\S+)", listed, re.MULTILINE)) == sorted(described)


def test_unknown_commands_and_options_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(AssertionError, match="there is no command 'putt'"):
        parse_by_cli(["putt", "a", "b"])
    with pytest.raises(Exception, match="No such option '--nodez'"):
        parse_by_cli(["dev", "--nodez", "3"])
    with pytest.raises(SystemExit):
        parse_by_module(["-m", "chaos", "sim", "--seedz", "3"], monkeypatch)
