"""Runs the slower tests of the folders that have changed. `make check` calls it after the quick tests.

It compares your files, committed or not, with the merge base of `--base`. It runs a case of each function
that is marked `gate` or `slow`. Other arguments go to pytest.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

import pytest

TESTED_IN = {
    "raftstate/_util/": "tests/util/",
    "raftstate/supervisor.py": "tests/supervisor/",
    "raftstate/testing.py": "tests/system/testing/",
    "raftstate/protocol/": "tests/client/api/",
    "raftstate/pb/": "tests/system/wire/",
    "raftstate/": "tests/",
    "proto/": "tests/system/wire/",
    "bench/": "tests/tools/bench/",
    "chaos/": "tests/tools/chaos/",
    "cluster/": "tests/tools/cluster/",
    "docker/chart/": "tests/system/chart/",
    "docker/": "tests/tools/cluster/",
    "docs/": "tests/system/docs/",
    "tools/docs/": "tests/tools/docs/",
    "README.md": "tests/system/docs/",
    "examples/": "tests/system/examples/",
    ".ci/": "tests/tools/",
    "tests/": "tests/",
}
"""The start of a path, and that of its tests. The first one that fits counts."""
_OF_THE_PACKAGE = Path("tests/system/public")


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


def merge_base(base: str | None) -> str:
    """Return the commit to compare with. The default `base` is the branch's upstream, the branch from which
    this clone began, or `HEAD`.
    """

    def exists(name: str) -> bool:
        return not subprocess.run(["git", "rev-parse", "--verify", name], capture_output=True).returncode

    base = base or next(filter(exists, ("@{upstream}", "origin/HEAD")), "HEAD")
    return git("merge-base", "HEAD", base).strip()


def _files_that_test(path: str) -> list[Path]:
    """Return a test file itself. For another file, return the tests in the nearest folder that has some."""
    start = next(filter(path.startswith, TESTED_IN), None)
    if start is None or path.startswith("tests/windows/"):
        return []
    mirrored = Path(TESTED_IN[start] + path.removeprefix(start))
    if start == "tests/" and mirrored.match("test_*.py"):
        return [mirrored] if mirrored.exists() else []
    folders = [mirrored, *mirrored.parents][:-2] + ([_OF_THE_PACKAGE] if start == "raftstate/" else [])
    return next(filter(None, ([*folder.glob("test_*.py")] for folder in folders)), [])


def files_to_run(base: str | None) -> list[str]:
    """Return the test files for everything that differs from the merge base."""
    changed = git("diff", "-z", "--name-only", "--no-renames", merge_base(base))
    changed += git("ls-files", "-z", "--others", "--exclude-standard")
    return sorted({file.as_posix() for path in changed.split("\0") for file in _files_that_test(path)})


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.changes", description=__doc__, allow_abbrev=False)
    parser.add_argument("--base", help="compare with this commit; default: the upstream branch")
    options, for_pytest = parser.parse_known_args()
    try:
        files = files_to_run(options.base)
    except (FileNotFoundError, subprocess.CalledProcessError):
        parser.error("git can't tell what has changed; work in a clone, or give another base")
    if not files:
        print("No folder with tests has changed.")
        return 0
    print(
        "Running slower tests in", ", ".join(sorted({each.rpartition("/")[0] for each in files})), flush=True
    )
    sample = ["-m", "(gate or slow) and not prove", "--one-in=0", "--cover=function"]
    code = subprocess.call([sys.executable, "-m", "pytest", *sample, *for_pytest, *files])
    return 0 if code == pytest.ExitCode.NO_TESTS_COLLECTED else code


if __name__ == "__main__":
    sys.exit(main())
