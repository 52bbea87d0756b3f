"""The newest recorded run of each kind, as JSON in a file of chaos/ledger. Git has the older ones."""

from __future__ import annotations

import datetime
import json
import os
import platform
import subprocess
from pathlib import Path
from typing import Any


def read(path: Path) -> dict[str, Any] | None:
    """Return the recorded run; None: the file is missing or empty.

    Raises:
        ValueError: the file contains something else.
    """
    text = path.read_text() if path.exists() else ""
    try:
        run = json.loads(text or "null")
    except ValueError:
        run = False
    if run is None or (isinstance(run, dict) and "commit" in run):
        return run
    raise ValueError(f"{path} is not a recorded run")


def replace(path: Path, figures: dict[str, Any], commit: str) -> None:
    """Record a run in place of the previous one. `commit`: the code that ran."""
    run = {
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "commit": commit,
        "machine": f"{os.cpu_count()} cores, Python {platform.python_version()}",
        **figures,
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(run) + "\n")


def commit() -> str:
    """Return the current commit, with a + if there are uncommitted changes.

    Changes of the recorded runs, and of the page that shows them, don't count.
    """
    head = _git("rev-parse", "--short", "HEAD").stdout.strip()
    if not head:
        return "unknown"
    but = (":(top,exclude)chaos/ledger", ":(top,exclude)docs/evidence/chaos.md")
    changed = _git("diff", "--quiet", "HEAD", "--", ":(top)", *but).returncode
    return f"{head}+" if changed else head


def _git(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
