"""Checks that docs/evidence/chaos.md describes every scenario."""

from __future__ import annotations

import re

from chaos.live.command import ABOUT
from tests.system.docs.pages import ROOT


def test_every_scenario_is_described() -> None:
    page = (ROOT / "docs/evidence/chaos.md").read_text()
    table = page[page.index("## Scenarios") : page.index("## The newest recorded run")]
    assert set(re.findall(r"^\| `(.*?)` \|", table, re.M)) == set(ABOUT)
