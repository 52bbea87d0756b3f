"""The results of the checks of `raftstate doctor`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import NamedTuple

from raftstate.errors import RaftstateError


class Verdict(StrEnum):
    """The verdict of a check."""

    OK = "ok"
    NOTE = "note"
    """Worth knowing."""
    WARNING = "warning"
    """It works, but perhaps not for ever or not well."""
    FAILED = "failed"
    """A node can't run like this, or must not."""


class Finding(NamedTuple):
    """The result of one check. `advice`: what to do, unless everything is fine."""

    check: str
    verdict: Verdict
    found: str
    advice: str = ""


def ok(check: str, found: str) -> Finding:
    """Everything is fine."""
    return Finding(check, Verdict.OK, found)


def note(check: str, found: str, advice: str = "") -> Finding:
    """Something worth knowing."""
    return Finding(check, Verdict.NOTE, found, advice)


def warning(check: str, found: str, advice: str) -> Finding:
    """Something that may cause trouble."""
    return Finding(check, Verdict.WARNING, found, advice)


def failed(check: str, found: str, advice: str) -> Finding:
    """Something that has to be fixed."""
    return Finding(check, Verdict.FAILED, found, advice)


def all_of(check: str, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the findings of a check. If it can't be made, report that as a failure, so that others go on."""
    try:
        yield from findings
    except (RaftstateError, OSError) as error:
        reason = error.message if isinstance(error, RaftstateError) else error.strerror or str(error)
        yield failed(check, reason, "this check could not be made: fix that, and run doctor again")
