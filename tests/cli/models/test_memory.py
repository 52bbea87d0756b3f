"""Tests `raftstate memory`, and the part of `raftstate mcp` that needs no extra."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.models.memory import memories
from tests.support.commands import Run

NOISY_EMBED = f"{memories.__name__}:noisy_embed"


@pytest.mark.gate
def test_memories_are_added_found_changed_and_forgotten(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))  # --embed adds to it

    def memory(*arguments: str) -> str:
        result = run("memory", *arguments, "--url", f"embedded:{tmp_path}", "--timeout", 60)
        return result.out.decode() if result.code == 0 else f"{result.code}: {result.err}"

    tea = memory("add", "ann", "likes [tea]", "--kind", "preference").strip()
    made = json.loads(memory("add", "ann", "10 % off", "--because", "loyal", "--keep", "600", "--json"))
    assert (made["new"], made["because"], made["expires_at"] > made["created_at"]) == (True, "loyal", True)
    assert memory("update", "ann", tea, "likes [green] tea") == f"updated {tea}\n"
    assert json.loads(memory("list", "--json")) == {"owner": "ann", "memories": 2}
    _, first, second = memory("show", "ann").splitlines()
    assert (first.split()[0], first.rstrip().endswith("likes [green] tea")) == (tea, True)
    assert second.rstrip().endswith("10 % off (because loyal)")
    assert json.loads(memory("search", "ann", "loyal", "--json"))["id"] == made["id"]
    near = memory("search", "ann", "drink", "--limit", "1", "--embed", NOISY_EMBED, "--json")
    assert json.loads(near)["id"] == tea
    both = "--embed", NOISY_EMBED, "--hybrid", "--limit", "1", "--json"
    assert json.loads(memory("search", "ann", "drink", *both))["relevance"] == pytest.approx(0.65)
    assert tea in memory("search", "ann", "loyal", "--neighbors")
    versions = memory("history", "ann", tea, "--json").splitlines()
    assert [json.loads(each)["text"] for each in versions] == ["likes [tea]", "likes [green] tea"]
    assert memory("forget", "ann", tea) == f"forgot {tea}\n"
    assert memory("forget", "ann", tea).startswith("1: raftstate: 'ann' has no memory")
    assert (memory("erase", "ann"), memory("list")) == ("erased 1 memory\n", "")


def test_mcp_has_help_without_its_extra_and_says_how_to_install_that(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "fastmcp", None)
    shown, refused = run("mcp", "--help"), run("mcp")
    assert (shown.code, b"--http" in shown.out) == (0, True)
    assert (refused.code, "pip install '.[fastmcp]'" in refused.err) == (2, True)
    assert "go with --http" in run("mcp", "--port", 0).err
