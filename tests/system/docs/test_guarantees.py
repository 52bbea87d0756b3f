"""Checks that each guarantee in the manual names a test, and that this test exists."""

from __future__ import annotations

import re

from tests.support.guarantees import PAGE, ROOT, TEST_LINK


def test_every_guarantee_names_a_test() -> None:
    guarantees = re.findall(r"^- .*(?:\n  .*)*", PAGE.read_text(), re.MULTILINE)
    assert len(guarantees) > 30
    assert [each for each in guarantees if not TEST_LINK.search(each)] == []


def test_every_named_test_is_in_its_file() -> None:
    missing = [
        f"{path}::{name}"
        for name, path in TEST_LINK.findall(PAGE.read_text())
        if f"def {name}(" not in (ROOT / path).read_text()
    ]
    assert missing == []
