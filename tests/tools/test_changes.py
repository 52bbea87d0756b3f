"""`make check` finds the tests of the folders that have changed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.changes import TESTED_IN, files_to_run
from tests.tools.repositories import ENVIRONMENT, ROOT, commit, git

QUEUE = ["tests/models/queue/test_a.py", "tests/models/queue/test_b.py"]
MODELS, UTIL, PUBLIC = (f"tests/{folder}/test_a.py" for folder in ("models", "util", "system/public"))


def write(path, text=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.fixture(autouse=True)
def _clone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    git("init")
    for path in (*QUEUE, MODELS, UTIL, PUBLIC, "tests/test_tidy.py", "raftstate/models/old.py"):
        write(path)
    commit()


@pytest.mark.parametrize(
    ("path", "tests"),
    [
        ("raftstate/models/queue/run/steps.py", QUEUE),
        ("raftstate/models/old.py", [MODELS]),
        ("raftstate/_util/an ä.py", [UTIL]),
        ("raftstate/errors.py", [PUBLIC]),
        ("tests/models/queue/conftest.py", QUEUE),
        (QUEUE[0], QUEUE[:1]),
        ("LICENSE", []),
    ],
)
def test_a_change_takes_the_nearest_tests(path, tests):
    write(path, "changed")
    assert files_to_run(None) == tests


def test_deletions_and_the_commits_of_a_new_branch_count():
    git("update-ref", "refs/remotes/origin/HEAD", "HEAD")
    os.remove("raftstate/models/old.py")
    os.remove(UTIL)
    commit()
    assert (files_to_run(None), files_to_run("HEAD")) == ([MODELS], [])


@pytest.mark.gate
@pytest.mark.parametrize(("mark", "code"), [("slow", 1), ("prove", 0)])
def test_a_slower_test_that_fails_fails_the_check(mark, code):
    write(UTIL, f"import pytest\n@pytest.mark.{mark}\ndef test_a(): raise OSError")
    command = [sys.executable, "-m", "tests.changes", "-p", "tests.support.samples"]
    assert subprocess.call(command, env=ENVIRONMENT) == code


def test_no_folder_has_moved():
    assert [path for pair in TESTED_IN.items() for path in pair if not (ROOT / path).exists()] == []
