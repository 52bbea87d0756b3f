"""Runs `raftstate` commands within the test process, because starting a process for each takes much
longer."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from typing import NamedTuple

import pytest

from raftstate.cli import main


class Result(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: bytes
    err: str


Run = Callable[..., Result]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]) -> Run:
    """Return a function that runs the `raftstate` command with the given arguments."""

    monkeypatch.setattr(gc, "freeze", lambda: None)  # the garbage of other tests must still be collected
    monkeypatch.setattr(os, "nice", lambda _: 0, raising=False)  # it would slow all later tests

    def run_command(*arguments: object) -> Result:
        monkeypatch.setattr(sys, "argv", ["raftstate", *map(str, arguments)])
        with pytest.raises(SystemExit) as ended:
            main()
        out, err = capfdbinary.readouterr()
        code = ended.value.code
        assert isinstance(code, int)
        return Result(code, out, err.decode())

    return run_command
