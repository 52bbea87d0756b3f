"""The exports of earlier releases can be imported, with the chats of the agent frameworks."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.compat import frameworks, held
from tests.compat.lost import check_kept
from tests.compat.releases import each_with
from tests.compat.stored_models import skip_without
from tests.support.commands import Run

pytestmark = [pytest.mark.gate, pytest.mark.parametrize("release", each_with("export.tar.xz"))]


@pytest.fixture
def url(release: Path, tmp_path: Path, run: Run) -> str:
    """A new store that has imported export/export.jsonl."""
    url = f"embedded:{tmp_path / 'store'}"
    done = run("import", held.unpack(release / "export.tar.xz", tmp_path) / "export.jsonl", "--url", url)
    assert done.code == 0, done.err
    return url


def lasting_lines(export: Path) -> dict[str, Any]:
    """Return the lines by their numbers, without the header, and without the things that expire."""
    lines = map(json.loads, export.read_text().splitlines())
    kept = [line for line in lines if line["type"] not in ("export", "session", "job", "job row")]
    return {f"{number} {line['type']}": line for number, line in enumerate(kept)}


def test_an_import_keeps_every_line(release: Path, url: str, tmp_path: Path, run: Run) -> None:
    assert run("export", tmp_path / "again.jsonl", "--chats", "--url", url).code == 0
    before = lasting_lines(tmp_path / "export" / "export.jsonl")
    assert {line["type"] for line in before.values()} >= {"openai item", "claude entry", "pydantic-ai entry"}
    check_kept(release.name, before, lasting_lines(tmp_path / "again.jsonl"))


@pytest.mark.parametrize("package", ["agents", "claude_agent_sdk", "pydantic_ai"])
def test_a_program_continues_its_imported_chat(release: Path, url: str, package: str) -> None:
    skip_without(package)
    before = json.loads((release / "frameworks.json").read_text())[package]
    assert json.loads(json.dumps(frameworks.PROGRAMS[package](url))) == before["found"]
