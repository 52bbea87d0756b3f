"""`--strict-skips` keeps a run from passing without the tests that it was meant to run."""

import subprocess
import sys
from pathlib import Path

TESTS = {
    "test_missing.py": "import pytest\npytest.importorskip('no_such_package')",
    "test_some.py": """import pytest
def test_listed(): pytest.skip("only root can mount")
def test_listed_too(): pytest.skip("only root can mount")
def test_not_listed(): pytest.skip("no browser")""",
}


def test_only_listed_skips_pass(tmp_path):
    for name, text in TESTS.items():
        (tmp_path / name).write_text(text)
    options = ["-p", "tests.support.skips", "--strict-skips", "--continue-on-collection-errors", "-q"]
    command = [sys.executable, "-m", "pytest", *options, "--disable-plugin-autoload", tmp_path]
    ran = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True)
    assert ran.stdout.splitlines()[-1].startswith("1 failed, 2 skipped, 1 error")
    assert "    2 only root can mount" in ran.stdout.splitlines()
