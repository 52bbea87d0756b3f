"""Sums up the skips by reason. With `--strict-skips`, a skip fails, unless its reason is listed here."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Generator
from typing import Any

import pytest

ALLOWED = {
    "only root can": "`.ci/run` runs these as root, in its step `root`",
    "root has all rights on files": "`.ci/run` runs these as an ordinary user",
    "no transcripts in": "etcd's transcripts are not part of this repository",
    "no recorded streams in": "the providers' recorded streams are not part of this repository",
    "from git": "a source archive has no history, so it can't run 0.8.0",
    "conda-forge has it in": "Debian lacks Helm, MinIO and others; `.ci/run` installs them if it can",
    "needs Go": "only a benchmark needs it; `.ci/tools --etcd-api` installs it",
    "a store without encryption": "these also run without `--with-keys`",
    "with keys, `raftstate keys add`": "this also runs without `--with-keys`",
    "annotations are evaluated at once": "only Python 3.14 and later defer them",
    "has no eager tasks": "only Python 3.12 and later have them",
    "grpcio-health-checking lacks List": "its lowest supported release is older than that method",
    "another node was elected meanwhile": "the test needs a leader that stays",
    "before PostgreSQL 17": "Debian 12 has version 15, whose queue of notifications no test can fill",
}
"""A part of a skip's message -> why that skip is acceptable."""
_MISSING_PACKAGE = re.compile("could not import|needs the (package|extra)|pip install|its framework")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help="fail on skips that are not listed")


def _judged(report: Any, config: pytest.Config) -> Any:
    if report.skipped and config.getoption("strict_skips") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2]
        if not any(allowed in reason for allowed in ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nInstall what it needs, or list the reason in tests/support/skips.py"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    return _judged((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    return _judged((yield), collector.config)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(_reason_in_short(report.longrepr[2]) for report in skipped)
    if reasons:
        terminalreporter.section("skipped tests and files; -rs lists them")
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:5} {reason}")


def _reason_in_short(message: str) -> str:
    if _MISSING_PACKAGE.search(message):
        return "a framework or another package is missing; `make test-all` installs them"
    return message.removeprefix("Skipped: ")
