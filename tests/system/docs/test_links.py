"""Checks that all links in the pages work, and that the README is short and leads to every page."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.system.docs.pages import LINKED_PAGES, MANUAL, README, ROOT, anchors, without_code

LINES_MAX = 140


def links(page: Path) -> list[str]:
    targets = re.findall(r"\]\(([^)\s]+)\)", without_code(page.read_text()))
    return [target for target in targets if not re.match(r"https?://", target)]


@pytest.mark.parametrize("page", LINKED_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_existing_files_and_headings(page: Path) -> None:
    for link in links(page):
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_the_readme_is_short() -> None:
    assert len(README.read_text().splitlines()) <= LINES_MAX


def test_every_page_can_be_reached_from_the_readme() -> None:
    reached, waiting = set(), [README]
    while waiting:
        page = waiting.pop()
        if page not in reached:
            reached.add(page)
            names = [link.partition("#")[0] for link in links(page)]
            waiting += [(page.parent / name).resolve() for name in names if name.endswith(".md")]
    assert set(MANUAL) - reached == set()


def test_the_index_links_to_every_page() -> None:
    index = ROOT / "docs/index.md"
    linked = {(index.parent / link.partition("#")[0]).resolve() for link in links(index)}
    assert set(MANUAL) - linked == {index}


def numbers(text: str) -> set[float]:
    return {float(each.replace(",", "")) for each in re.findall(r"\d+(?:,\d{3})*(?:\.\d+)?", text)}


def test_our_figures_in_the_readme_are_those_of_the_page_about_performance() -> None:
    section = README.read_text().partition("## How fast it is")[2].partition("\n## ")[0]
    cells = [line.split("|")[2] for line in section.splitlines() if line.startswith("|")]
    shown = numbers(" ".join(cell.partition("(")[0] for cell in cells))  # the page has few of the ranges
    assert len(shown) > 10
    assert shown - numbers((ROOT / "docs/evidence/performance.md").read_text()) == set()
