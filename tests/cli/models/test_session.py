"""Tests `raftstate session`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raftstate
from tests.support.commands import Run


@pytest.mark.gate
def test_sessions_are_listed_without_their_cookies_and_ended(run: Run, tmp_path: Path) -> None:
    url = ("--url", f"embedded:{tmp_path}", "--timeout", 60)
    made = []
    with raftstate.connect(url[1], timeout=60) as store:
        for owner in ("ann", "ann", "[bob]"):
            with store.session() as session:
                session.log_in(owner)
            made.append(session)
    *anns, bob = made

    table = run("session", "list", *url).out.decode()
    assert [line.split()[:2] for line in table.splitlines()[:1]] == [["session", "owner"]]
    assert f"{bob.handle}  [bob]" in table
    assert not any(each.id in table for each in made)
    assert json.loads(run("session", "list", "--owner", "[bob]", "--json", *url).out) == {
        "handle": bob.handle,
        "owner": "[bob]",
        "created_at": bob.created_at.isoformat(),
        "used_at": bob.used_at.isoformat(),
        "expires_at": bob.expires_at.isoformat(),
    }

    ended = json.loads(run("session", "end", "--owner", "ann", "--json", *url).out)
    assert ended == {"ended": sorted(each.handle for each in anns)}
    assert run("session", "end", bob.handle, *url)[:2] == (0, b"ended 1 session\n")
    again = run("session", "end", bob.handle, *url)
    assert (again.code, "there is no session" in again.err) == (1, True)
    assert run("session", "list", *url)[:2] == (0, b"")


@pytest.mark.parametrize(
    ("words", "said"),
    [((), "give either"), (("a" * 14, "--owner", "ann"), "give either"), (("a" * 40,), "a handle has 14")],
)
def test_end_says_what_it_needs(run: Run, tmp_path: Path, words: tuple[str, ...], said: str) -> None:
    result = run("session", "end", *words, "--url", f"embedded:{tmp_path}")
    assert (result.code, said in result.err) == (2, True)


@pytest.mark.gate
def test_all_sessions_can_be_ended(run: Run, tmp_path: Path) -> None:
    url = f"embedded:{tmp_path}"
    with raftstate.connect(url, timeout=60) as store, store.session() as session:
        session["cart"] = 1
    assert json.loads(run("session", "end", "--all", "--json", "--url", url).out) == {
        "ended": [session.handle]
    }
