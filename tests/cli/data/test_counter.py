"""Tests `raftstate counter`."""

from __future__ import annotations

import json

from tests.support.commands import Run


def test_a_counter_is_set_added_to_and_read(run: Run, url: str) -> None:
    def counter(*arguments: object) -> tuple[int, bytes, str]:
        return run("counter", *arguments, "--url", url)

    assert counter("set", "c", 25)[:2] == (0, b"25\n")
    assert counter("add", "c")[:2] == (0, b"26\n")
    assert counter("add", "c", -20, "--at-least", 0)[:2] == (0, b"6\n")
    code, out, error = counter("add", "c", -7, "--at-least", 0)
    assert (code, out, "is at 6" in error) == (1, b"", True)
    assert json.loads(counter("get", "c", "--json")[1]) == {"key": "c", "total": 6}
