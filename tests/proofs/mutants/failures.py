"""A pytest plugin that writes each failure and its type of exception to a file.

Load it with `-p tests.proofs.mutants.failures --failures FILE`. FILE becomes a JSON list with one object per
failure: `test`, `type`, `message` (the first line), and `proof`: whether a check failed. That is the case for
assertions and violated invariants. Any other exception only shows that something broke. A test that was
skipped is listed, too, with the type `Skipped`.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from chaos.invariants import Violation
from raftstate.errors import InvariantError

SKIPPED = "Skipped"
_FOUND = (AssertionError, Violation, InvariantError, pytest.fail.Exception)
_TIME_LIMIT = "Timeout "
"""The beginning of pytest-timeout's message. It ends a test by `pytest.fail`, like a failed check."""


def is_proof(error: BaseException) -> bool:
    """Whether `error` shows that a check failed. For a group, all of its exceptions must show that."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_proof(each) for each in error.exceptions)
    return isinstance(error, _FOUND) and not str(error).startswith(_TIME_LIMIT)


class Failures:
    """Collects the failures of a session.

    Args:
        file: gets the failures when the session ends.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._failures: list[dict[str, Any]] = []

    def pytest_exception_interact(
        self, node: pytest.Item | pytest.Collector, call: pytest.CallInfo[object]
    ) -> None:
        if call.excinfo is None:
            return
        error = call.excinfo.value
        self._failures.append(
            {
                "test": node.nodeid,
                "type": type(error).__name__,
                "message": (str(error).strip().splitlines() or [""])[0],
                "proof": is_proof(error),
            }
        )

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix(f"{SKIPPED}: ")
            self._failures.append({"test": report.nodeid, "type": SKIPPED, "message": reason, "proof": False})

    def pytest_sessionfinish(self) -> None:
        self._file.write_text(json.dumps(self._failures), "utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--failures", type=Path, required=True, metavar="FILE", help="write the failures to FILE, as JSON"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Failures(config.getoption("--failures")))
