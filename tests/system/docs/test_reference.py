"""Checks that the manual shows the whole public API, and names no internal module."""

from __future__ import annotations

import inspect
import re

import raftstate
from raftstate import models
from raftstate.models.queue.stored.wait_record import HELD
from tests.system.docs.pages import MANUAL, ROOT

PUBLIC = re.compile(
    r"raftstate\.(connect|connect_async|where|testing|queue|service|v1"  # also a logger, a unit, the contract
    r"|client|model|operation|outcome|(checkpoint|step)\.duration|workflow\.runs"  # of tracing.md
    r"|idempotency_key|job|models(\.agent\.drawing|\.memory\.index)?|integrations(\.[a-z]\w+(\.client)?)?)"
)


def test_every_public_class_is_in_the_reference() -> None:
    text = "".join(page.read_text() for page in MANUAL if page.is_relative_to(ROOT / "docs/reference"))
    names = {
        name
        for module in (raftstate, models)
        for name in module.__all__
        if inspect.isclass(getattr(module, name))
    }
    assert names - set(re.findall(r"\w+", text)) == set()


def test_each_call_of_the_client_has_one_heading() -> None:
    text = "".join(page.read_text() for page in (ROOT / "docs/reference/api").iterdir())
    calls = [name for name, _ in inspect.getmembers(raftstate.Client, inspect.isfunction) if name[0] != "_"]
    assert sorted(re.findall(r"^#+ Client\.(\w+)$", text, re.MULTILINE)) == calls


def test_the_manual_names_no_internal_module() -> None:
    for page in MANUAL:
        if page.name != "development.md":
            text = re.sub(r"```sql\n.*?```", "", page.read_text(), flags=re.DOTALL)  # there, it is a schema
            named = re.findall(r"\braftstate(?:\.[a-z_]\w*)+", text)
            assert [name for name in named if not PUBLIC.fullmatch(name) and name != HELD] == [], page


def outcomes() -> dict[str, str]:
    """Return the column "outcome" of the page of errors, by the name of the error."""
    page = (ROOT / "docs/reference/errors.md").read_text()
    return dict(re.findall(r"^\| `(\w+Error)` \| (.*?) \|", page, re.MULTILINE))


def test_no_error_about_jobs_steps_waits_or_locks_is_called_not_applied() -> None:
    shown = outcomes()
    about_work = [name for name in shown if re.match("Job|Step|Child|Workflow|Wait|Lock|NonRetryable", name)]
    assert "StepTimeoutError" in about_work
    assert [name for name in about_work if shown[name] == "not applied"] == []
    assert [name for name in about_work if getattr(raftstate, name)("m").definite] == []


def test_refused_and_unanswered_requests_keep_their_outcomes() -> None:
    shown = outcomes()
    assert (shown["ConflictError"], shown["IndefiniteError"]) == ("not applied", "unknown")
