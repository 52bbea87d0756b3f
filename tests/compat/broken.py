"""What we have broken on purpose of the manual of 0.8.0, each with its step in the changelog.

To break something, write the step in CHANGELOG.md under "Before you upgrade", and run the tests of this
folder. Each failure prints its lines. Paste them into `BROKEN`, under a few words of the step:

    "Pass `tidy=False` to end a job at once": [
        "python: raftstate.Job: cancel: the default of tidy was False, is True",
        "examples: docs/models/waits.md:147",
    ],

A line that is listed here and works again fails its test, too.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from tests.compat.lost import lost

BROKEN: dict[str, list[str]] = {
    "Pass `tidy=False` to end a job at once": [
        "python: raftstate.AsyncJob: cancel: the default of tidy was False, is True",
        "python: raftstate.AsyncQueue: cancel_all: the default of tidy was False, is True",
        "python: raftstate.Job: cancel: the default of tidy was False, is True",
        "python: raftstate.Queue: cancel_all: the default of tidy was False, is True",
    ],
    "A cancel reaches every task of a job": [
        "python: raftstate.job: the default of cancel_scope was 'call', is 'job'",
    ],
    "Give `keep=` for less": [
        "python: raftstate.AsyncClient: queue: the default of keep was 86400, is None",
        "python: raftstate.AsyncTogether: queue: the default of keep was 86400, is None",
        "python: raftstate.Client: queue: the default of keep was 86400, is None",
        "python: raftstate.Together: queue: the default of keep was 86400, is None",
        "python: raftstate.job: the default of keep was 86400, is None",
    ],
    "Give `queue cancel` `--no-tidy` to end a job at once": [
        "commands: queue cancel: --tidy: default: was False, is True",
    ],
    "pass `guard_lists=False`": [
        "python: raftstate.AsyncClient: together: the default of guard_lists was False, is True",
        "python: raftstate.Client: together: the default of guard_lists was False, is True",
    ],
    "`max_lag_ms` and `--max-lag-ms` are refused": [
        "commands: get: --max-lag-ms: default: is gone",
        "commands: range: --max-lag-ms: default: is gone",
    ],
    "Give `run_graph` an `answer_type`": [
        "langgraph: langgraph.run_graph: the default of answer_type was ..., is None",
    ],
    "Backups have the users": [
        "commands: backup: --with-users: default: was False, is True",
    ],
}
"""Words of a step in the changelog -> what doesn't work without that step. Each begins with its topic."""


def check_broken(topic: str, found: Iterable[str], details: str = "") -> None:
    """Fail unless exactly those things of a topic are broken that `BROKEN` lists."""
    broken = {f"{topic}: {line}" for line in found}
    listed = {line for lines in BROKEN.values() for line in lines if line.startswith(f"{topic}: ")}
    told = []
    if broken - listed:
        told += [
            "Mend what worked in 0.8.0, or list it in tests/compat/broken.py:",
            *sorted(broken - listed),
        ]
    if listed - broken:
        told += ["This is listed in tests/compat/broken.py, but isn't broken:", *sorted(listed - broken)]
    assert not told, "\n".join([*told, details])


def check_offer(topic: str, before: Any, now: Any) -> None:
    """Fail unless all that 0.8.0 has offered under a topic is still there, or is listed in `BROKEN`."""
    assert before
    check_broken(topic, lost(before, now))
