"""Runs the examples of 0.8.0's manual on this code, with the tests of today's manual.

Those tests read their examples from the folder that the variable `MANUAL_UNDER_TEST` names. `test_manual`
runs only the examples that today's manual no longer has. This runs all of them, in a few minutes:

    .venv/bin/python -m tests.compat.manual

An example is named by its place in 0.8.0: a block by its page and line, and any other by its path.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.compat.releases import NEWEST
from tests.system.docs.pages import MANUAL_VARIABLE, ROOT, blocks, blocks_of, commands, words_of
from tests.system.docs.programs import id_of, programs_in

_PROGRAMS = "tests/system/docs/test_programs.py"
_COMMANDS = "tests/system/docs/test_commands.py"
_SCRIPTS = "tests/system/examples/test_examples.py"
_GUIDES = "tests/system/docs/test_job_guides.py"
WHOLE = {
    "docs/quickstart.md": f"{_PROGRAMS}::test_the_commands_of_the_quickstart_give_the_shown_output",
    "docs/integrations/django.md": "tests/integrations/test_web_django.py"
    " tests/integrations/test_web_tasks.py",
    "docs/integrations/pytest.md": f"{_PROGRAMS}::test_the_shown_fixtures_and_test_work",
    "docs/models/agent-jobs.md": f"{_GUIDES}::test_the_agent_of_openai_waits_for_its_approval",
    "docs/models/deploys.md": f"{_GUIDES}::test_the_deploy_charges_each_order_once",
    "docs/models/jobs.md": f"{_GUIDES}::test_a_worker_runs_the_jobs_of_a_shell_and_of_a_program",
    "docs/models/memory.md": f"{_PROGRAMS}::test_the_recipe_for_a_real_model_gives_each_text_its_prefix",
    "docs/models/waits.md": f"{_GUIDES}::test_a_shell_and_a_program_approve_an_expense",
    "docs/operations/export.md": "tests/admin/export/test_edits.py"
    "::test_files_of_the_first_format_and_of_the_manual_can_be_read",
    "examples/agent_desk": "tests/ui/test_agent_desk.py::test_its_own_tests_pass",
    "examples/research_agent": "tests/ui/test_research_agent.py::test_its_own_tests_pass",
    "examples/chat.html": "tests/ui/test_browser.py"
    "::test_the_example_chat_misses_and_doubles_nothing_over_a_reload",
}
"""Applications, and pages whose files and commands make one example together -> the tests that run each."""


class Example(NamedTuple):
    """`code`: all that its tests run. `tests`: their ids."""

    name: str
    code: str
    tests: list[str]


def unpack(folder: Path) -> Path:
    """Take the manual of 0.8.0 from git. Raises `CalledProcessError` in a copy without the history."""
    command = ["git", "-C", ROOT, "archive", NEWEST, "README.md", "docs", "examples"]
    packed = subprocess.run(command, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # see `held.unpack`
        archive.extractall(folder)
    return folder


def examples(root: Path) -> Iterator[Example]:
    """Yield the examples of the manual in a folder."""
    for program in programs_in(root):
        test = f"{_PROGRAMS}::test_a_program_gives_the_values_in_its_comments[{id_of(program)}]"
        yield Example(program.id, program.text, [test])
    for block in blocks("toml", root):
        yield Example(block.id, block.text, [f"{_PROGRAMS}::test_the_shown_settings_are_valid[{block.id}]"])
    for place, line, _ in commands(root):
        if words_of(line)[0] == "raftstate":  # the others are for developers, or are other programs
            test = f"{_COMMANDS}::test_a_command_exists_and_accepts_its_options[{place}]"
            yield Example(place, line, [test])
    for path in sorted(root.glob("examples/*.py")):
        test = f"{_SCRIPTS}::test_an_example_prints_the_expected_lines[{path.name}]"
        yield Example(f"examples/{path.name}", path.read_text("utf-8"), [test])
    for name, tests in WHOLE.items():
        yield Example(name, _code_of(root, root / name), tests.split())


def _code_of(root: Path, path: Path) -> str:
    if path.suffix == ".md":
        alone = programs_in(root)
        return "".join(block.text for block in blocks_of(path, root) if block not in alone)
    files = [path] if path.is_file() else sorted([*path.glob("*.py"), *path.glob("*.html")])
    return "".join(file.read_text("utf-8") for file in files)


def changed(root: Path) -> list[Example]:
    """Return the examples of the manual in a folder that today's doesn't have, byte for byte."""
    today = {example.code for example in examples(ROOT)}
    return [example for example in examples(root) if example.code not in today]


def failing(root: Path, chosen: list[Example]) -> tuple[set[str], str]:
    """Run some examples of the manual in a folder. Return the failed ones' names, and pytest's output."""
    if not chosen:
        return set(), ""
    report = root / "junit.xml"
    options = ["-q", "-p", "no:cacheprovider", f"--basetemp={root / 'tmp'}", f"--junitxml={report}"]
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *(test for example in chosen for test in example.tests)],
        cwd=ROOT,
        env=os.environ | {MANUAL_VARIABLE: str(root)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert ended.returncode in (0, 1), ended.stdout  # any other: a test wasn't found, or pytest broke off
    failed = set()
    for case in ElementTree.parse(report).iter("testcase"):
        if case.find("failure") is not None or case.find("error") is not None:
            file = case.attrib["classname"].replace(".", "/") + ".py"
            failed |= {file, f"{file}::{case.attrib['name']}"}
    names = {example.name for example in chosen if failed.intersection(example.tests)}
    assert bool(names) == bool(ended.returncode), ended.stdout
    return names, ended.stdout


def main() -> None:
    """Run as the module's docstring describes."""
    with tempfile.TemporaryDirectory() as scratch:
        root = unpack(Path(scratch))
        chosen = [*examples(root)]
        names, output = failing(root, chosen)
    print(output, f"{len(names)} of {len(chosen)} examples fail", *sorted(names), sep="\n")
    sys.exit(bool(names))


if __name__ == "__main__":
    main()
