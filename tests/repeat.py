"""Runs new and changed tests many times on a busy machine, to find those that fail by chance.

It compares your files, committed or not, with the merge base of `--base`. A change outside a test function
takes the whole test file, and a change in any other file takes nothing. A skip counts as a failure, as in the
gate. The mark `prove` and `tests/windows` are left out.
"""

from __future__ import annotations

import argparse
import ast
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.changes import git, merge_base

WORKERS = 4

# It watches its parent, because a parent that gets SIGKILL can't end it.
_SPIN = """
import os, signal, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)
while os.getppid() == int(sys.argv[1]):
    sum(range(100_000))
"""


def _split(source: str) -> tuple[dict[str, str], list[str]]:
    """Return a file's test functions by name, and its other statements. Comments and layout don't count."""
    tests, others = {}, []
    for node in ast.parse(source).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test"):
            tests[node.name] = ast.dump(node)
        else:
            others.append(ast.dump(node))
    return tests, others


def changed_tests(base: str | None) -> list[str]:
    """Return the tests that differ from the merge base with `base`, as pytest names them."""
    commit = merge_base(base)
    files = ["--", ":(glob)tests/**/test_*.py", ":!tests/windows"]

    def differing(kind: str) -> list[str]:
        return git("diff", "--name-only", "--no-renames", f"--diff-filter={kind}", commit, *files).split()

    chosen = differing("A") + git("ls-files", "--others", "--exclude-standard", *files).split()
    for path in differing("M"):
        old_tests, old_others = _split(git("show", f"{commit}:{path}"))
        tests, others = _split(Path(path).read_text(encoding="utf-8"))
        if others != old_others:
            chosen.append(path)
        else:
            chosen += [f"{path}::{name}" for name, code in tests.items() if code != old_tests.get(name)]
    return sorted(chosen)


@contextmanager
def busy_cores() -> Iterator[None]:
    """Keep each core busy with a process."""
    command = [sys.executable, "-c", _SPIN, str(os.getpid())]
    with ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.kill)
        yield


def _is_in(test: str, name: str) -> bool:
    """Return whether `name` stands for this test: as its folder, file, class, function or full name."""
    return test == name or test.startswith((f"{name}/", f"{name}::", f"{name}["))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--only", action="append", help="keep the tests with this name")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the chosen tests. pytest gets whole files, because it repeats a file but not a `path::name`."""
    items[:] = [item for item in items if any(_is_in(item.nodeid, name) for name in config.option.only)]


class Tally:
    """A plugin for pytest that counts the runs of each test, and the failed ones."""

    def __init__(self) -> None:
        self._runs: dict[str, set[object]] = defaultdict(set)
        self._failed: dict[str, set[object]] = defaultdict(set)
        self._current: dict[object, object] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # A run has a report for each of its phases. If it kills its worker, the last report says so.
        worker = report.node
        run = self._current.setdefault(worker, object())
        self._runs[report.nodeid].add(run)
        if report.failed:
            self._failed[report.nodeid].add(run)
        if report.when == "teardown":
            del self._current[worker]

    def has_run(self, name: str) -> bool:
        return any(_is_in(test, name) for test in self._runs)

    def table(self) -> list[str]:
        """Return a line for each test that failed."""
        return [
            f"failed {len(failed)} of {len(self._runs[test])}  {test}"
            for test, failed in sorted(self._failed.items())
        ]


def _normalize(name: str) -> str:
    path, colons, rest = name.partition("::")
    return os.path.relpath(path) + colons + rest


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.repeat", description=__doc__)
    parser.add_argument(
        "tests", nargs="*", type=_normalize, help="path[::name]; default: new and changed ones"
    )
    parser.add_argument("--base", help="compare with this commit; default: the upstream branch")
    parser.add_argument("--times", type=int, default=20, help="how often each test runs; default: 20")
    options = parser.parse_args()
    if options.times < 1:
        parser.error(f"--times must be at least 1, not {options.times}")
    try:
        tests = options.tests or changed_tests(options.base)
    except subprocess.CalledProcessError:
        parser.error("git can't tell what has changed; give another base, or name the tests")
    if not tests:
        print("Nothing to repeat: no test is new or changed.")
        return 0

    print(f"Running {options.times} times on busy cores:", *tests, sep="\n  ", flush=True)
    arguments = ["-q", "-n", str(WORKERS), "--keep-duplicates", "-p", "tests.repeat"]
    arguments += ["-p", "tests.support.skips", "--strict-skips"]  # a test that skips shows nothing
    arguments += ["-o", "console_output_style=classic"]  # its percentage counts each name once
    arguments += [f"--only={test}" for test in tests]
    if not options.tests:
        arguments += ["-m", "not prove"]  # each of them takes minutes
    arguments += sorted([*{test.partition("::")[0] for test in tests}] * options.times)
    tally = Tally()
    with busy_cores():
        code = pytest.main(arguments, plugins=[tally])
    if code == pytest.ExitCode.NO_TESTS_COLLECTED and not options.tests:
        print("Nothing to repeat: these have no tests, or only tests with the mark `prove`.")
        return 0
    missing = [name for name in options.tests if not tally.has_run(name)]
    for name in missing:
        print(f"never ran  {name}")
    for line in tally.table():
        print(line)
    return 0 if code == pytest.ExitCode.OK and not missing else 1


if __name__ == "__main__":
    sys.exit(main())
