"""`make check PART=repeat` chooses the new and changed tests, and tells how often each one failed."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.repeat import changed_tests
from tests.tools.repositories import ENVIRONMENT, commit, git

TESTS = "LIMIT = 1\ndef test_a(): assert 1\nasync def test_b(): assert 2\n"
FLAKY = """
import os, pytest

def is_first(name):
    try:
        os.mkdir(name)
    except FileExistsError:
        return False
    return True

@pytest.fixture
def fails_at_the_end():
    yield
    raise OSError

def test_steady(): pass
def test_flaky_but_not_chosen(): raise OSError
def test_flaky(): assert not is_first("flaky")
def test_fails_twice_in_a_run(fails_at_the_end): raise OSError
def test_kills_its_worker():
    if is_first("kills"):
        os._exit(1)
"""


def repeat(*arguments):
    command = [sys.executable, "-m", "tests.repeat", *arguments]
    return subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True)


@pytest.fixture
def file(tmp_path, monkeypatch):
    """A committed test file, in a repository that is the current directory."""
    monkeypatch.chdir(tmp_path)
    git("init", "-b", "main")
    file = Path("tests/test_old.py")
    file.parent.mkdir()
    file.write_text(TESTS)
    commit()
    return file


@pytest.mark.parametrize(
    ("old", "new", "chosen"),
    [
        ("assert 2", "assert 3", ["::test_b"]),
        ("def test_a", "@mark\ndef test_a", ["::test_a"]),
        ("def test_a", "def test_c(): pass\ndef test_a", ["::test_c"]),
        ("LIMIT = 1", "LIMIT = 2", [""]),
        ("LIMIT = 1\n", "", [""]),
        ("def test_a(): assert 1\n", "", []),
        ("assert 1", "assert 1  # a comment", []),
    ],
)
def test_a_change_takes_its_test_function_or_else_the_whole_file(file, old, new, chosen):
    file.write_text(TESTS.replace(old, new))
    assert changed_tests(None) == [f"tests/test_old.py{name}" for name in chosen]


def test_new_test_files_count_and_deleted_ones_and_helpers_do_not(file):
    file.rename("tests/test_staged.py")
    git("add", ".")
    Path("tests/deep").mkdir()
    Path("tests/deep/test_untracked.py").write_text(TESTS)
    Path("tests/helper.py").write_text(TESTS)
    assert changed_tests(None) == ["tests/deep/test_untracked.py", "tests/test_staged.py"]


@pytest.mark.gate
def test_commits_count_since_the_merge_base_with_the_upstream_branch(file):
    git("branch", "topic")
    file.write_text(TESTS.replace("assert 1", "assert 4"))
    commit()
    git("checkout", "topic")
    file.write_text(TESTS.replace("assert 2", "assert 3"))
    commit()
    assert (changed_tests(None), changed_tests("main")) == ([], ["tests/test_old.py::test_b"])
    git("branch", "--set-upstream-to", "main")
    assert changed_tests(None) == ["tests/test_old.py::test_b"]


@pytest.mark.gate
def test_it_says_when_nothing_has_changed(file):
    ran = repeat()
    assert (ran.returncode, ran.stdout) == (0, "Nothing to repeat: no test is new or changed.\n")


@pytest.mark.slow
def test_it_ends_with_how_often_each_test_failed(file):
    Path("tests/test_new.py").write_text(FLAKY)
    names = ["steady", "flaky", "fails_twice_in_a_run", "kills_its_worker", "misspelled"]
    ran = repeat("--times", "3", *(f"./tests/test_new.py::test_{name}" for name in names))
    assert ran.returncode == 1
    assert ran.stdout.splitlines()[-4:] == [
        "never ran  tests/test_new.py::test_misspelled",
        "failed 3 of 3  tests/test_new.py::test_fails_twice_in_a_run",
        "failed 1 of 3  tests/test_new.py::test_flaky",
        "failed 1 of 3  tests/test_new.py::test_kills_its_worker",
    ]


@pytest.mark.slow
def test_the_busy_processes_end_when_their_parent_is_killed():
    program = "from tests.repeat import busy_cores\nwith busy_cores(): print('busy', flush=True); input()"
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"busy\n"
        parent.kill()
        assert parent.stdout.read() == b""  # they share the pipe, so it ends only with the last of them
