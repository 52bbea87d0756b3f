from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftstate
from tests.support.commands import Result, Run


class Place:
    """A store that stays open, and the commands on it."""

    def __init__(self, url: str, store: raftstate.Client, run: Run, folder: Path) -> None:
        self.url, self.store, self._run, self._folder = url, store, run, folder

    def run(self, *arguments: object) -> Result:
        return self._run(*arguments, "--url", self.url, "--timeout", 60)

    def export(self, *arguments: str) -> list[dict[str, Any]]:
        """Return the lines of an export, without the first and the last."""
        done = self.run("export", "-", *arguments)
        assert done.code == 0, done.err
        return [json.loads(line) for line in done.out.splitlines()[1:-1]]

    def attempt(self, lines: list[Any] | bytes, *arguments: str) -> Result:
        file = self._folder / "lines.jsonl"
        file.write_bytes(lines if isinstance(lines, bytes) else "\n".join(map(json.dumps, lines)).encode())
        return self.run("import", file, "--json", *arguments)

    def take(self, lines: list[Any] | bytes, *arguments: str) -> dict[str, dict[str, int]]:
        """Import lines, and return the counts that are not 0."""
        done = self.attempt(lines, *arguments)
        assert done.code == 0, done.err
        counts = json.loads(done.out)
        return {kind: {name: count for name, count in each.items() if count} for kind, each in counts.items()}


def _place(folder: Path, run: Run) -> Iterator[Place]:
    with raftstate.connect(f"embedded:{folder}", timeout=60) as store:
        yield Place(f"embedded:{folder}", store, run, folder.parent)


@pytest.fixture
def source(tmp_path: Path, run: Run) -> Iterator[Place]:
    yield from _place(tmp_path / "source", run)


@pytest.fixture
def target(tmp_path: Path, run: Run) -> Iterator[Place]:
    yield from _place(tmp_path / "target", run)
