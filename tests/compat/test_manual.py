"""The examples of 0.8.0's manual run on this code, except for those that `broken` lists."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.compat import broken, manual, offer
from tests.system.docs.pages import ROOT, blocks
from tests.system.docs.programs import file_of


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The folder with the manual of 0.8.0."""
    try:
        return manual.unpack(tmp_path)
    except subprocess.CalledProcessError as error:
        pytest.skip(f"can't get the manual from git: {error.stderr.decode()}")


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.timeout(1_200)
def test_the_examples_that_the_manual_no_longer_has_still_run(old: Path) -> None:
    broken.check_broken("examples", *manual.failing(old, manual.changed(old)))


@pytest.mark.slow
@pytest.mark.processes
def test_an_example_that_fails_is_named_and_one_that_has_only_changed_is_not(old: Path) -> None:
    program = (
        "```python\nimport raftstate\n\nstore = 'embedded:'\nraftstate.{}('k').exists().key  # b'k'\n```\n"
    )
    commands = "```console\n$ raftstate get a-key\n$ raftstate fetch a-key\n```\n"
    (old / "docs/extra.md").write_text(program.format("where") + program.format("when") + commands)
    page = old / "docs/integrations/pytest.md"
    page.write_text(page.read_text().replace("raftstate_store.", "raftstate_store.no_"))
    chosen = [each for each in manual.changed(old) if re.match(r"docs/extra|.*/pytest.md", each.name)]
    assert len(chosen) == 5
    assert manual.failing(old, chosen)[0] == {
        "docs/extra.md:7",
        "docs/extra.md:15",
        "docs/integrations/pytest.md",
    }


def test_each_file_that_the_manual_shows_has_a_test(old: Path) -> None:
    pages = {block.page for block in blocks("python", old) if file_of(block)}
    others = {f"examples/{path.name}" for path in (old / "examples").iterdir() if path.suffix != ".py"}
    assert pages
    assert pages | others <= manual.WHOLE.keys()


def faults_of_the_table() -> list[str]:
    """Return the steps that the changelog lacks since 0.8.0, and the lines that no test checks."""
    newer = (ROOT / "CHANGELOG.md").read_text("utf-8").partition("\n## [0.8.0]")[0]
    sections = re.findall(r"^### Before you upgrade.*?(?=^##|\Z)", newer, re.MULTILINE | re.DOTALL)
    steps = " ".join(" ".join(sections).split())
    topics = tuple(f"{topic}: " for topic in ("examples", *offer.recorded()))
    return [
        *(step for step, lines in broken.BROKEN.items() if not (step and lines and step in steps)),
        *(line for lines in broken.BROKEN.values() for line in lines if not line.startswith(topics)),
    ]


def test_each_broken_thing_has_its_step_in_the_changelog() -> None:
    assert faults_of_the_table() == []


def test_a_wrong_table_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    older_step = "Run a backup into each location"
    table = {"`raftstate.state` is gone": ["python: a: is gone"], older_step: ["pyton: b: is gone"]}
    monkeypatch.setattr(broken, "BROKEN", table)
    assert faults_of_the_table() == [older_step, "pyton: b: is gone"]
    broken.check_offer("python", {"a": 1}, {})
    with pytest.raises(AssertionError, match=r"isn't broken:\n *python: a: is gone"):
        broken.check_offer("python", {"a": 1}, {"a": 1})
    with pytest.raises(AssertionError, match=r"Mend what.*\n *python: c: is gone"):
        broken.check_offer("python", {"a": 1, "c": 1}, {})
