"""The generator of the reference pages."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
GENERATE = [sys.executable, "-m", "tools.docs.generate"]


@pytest.mark.gate
def test_the_generated_pages_are_up_to_date() -> None:
    checked = subprocess.run([*GENERATE, "--check"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stderr


@pytest.mark.gate
def test_the_check_names_stale_pages_and_a_run_replaces_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))  # the generator imports `bench`, which is not copied
    docs = tmp_path / "docs"
    shutil.copytree(ROOT / "docs", docs)
    shutil.copytree(ROOT / "tools", tmp_path / "tools")
    shutil.copy(ROOT / "README.md", tmp_path)
    monkeypatch.chdir(tmp_path)
    stale = ("reference/api/client.md", "reference/cli.md", "reference/settings.md", "reference/metrics.md")
    for page in stale:
        (docs / page).write_text((docs / page).read_text("utf-8").replace("|", "!", 1), "utf-8")
    (docs / "reference/errors.md").unlink()
    checked = subprocess.run([*GENERATE, "--check"], capture_output=True, text=True, check=False)
    told = f"docs are stale ({', '.join(stale)}, reference/errors.md); run `make docs`\n"
    assert (checked.returncode, checked.stderr) == (1, told)
    subprocess.run(GENERATE, check=True)
    for page in (*stale, "reference/errors.md"):
        assert (docs / page).read_text("utf-8") == (ROOT / "docs" / page).read_text("utf-8")
