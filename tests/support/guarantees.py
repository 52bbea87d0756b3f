"""Finds the tests that the manual cites for its guarantees."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/evidence/guarantees.md"
TEST_LINK = re.compile(r"\[`(test_\w+)`\]\(\.\./\.\./([^)]+)\)")


def cited_tests() -> set[str]:
    """Return their functions, as `path::name`."""
    return {f"{path}::{name}" for name, path in TEST_LINK.findall(PAGE.read_text(encoding="utf-8"))}
