"""The common part of every measurement's output, and where the output goes."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

from bench.interpreter import describe_python

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "bench" / "results.json"
WRITTEN = ("bench/results.json", "docs/evidence/performance.*", "docs/evidence/lag.png", "README.md")
"""The files that `make bench` writes. Changes to them don't affect the measurements."""


def progress(what: str) -> None:
    """Print a progress message to stderr, apart from the figures."""
    print(what, file=sys.stderr, flush=True)


def describe_machine() -> str:
    """Return a description of this machine, to be stored with the figures."""
    system = f"{platform.system()} {platform.release()}"
    return f"{os.cpu_count()} cores, {system}, {describe_python()}"


def commit() -> str:
    """Return the commit that is measured, with "-dirty" if files differ; "unknown" outside of a checkout."""
    git = ["git", "-C", str(ROOT)]
    head = subprocess.run([*git, "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False)
    if head.returncode != 0:
        return "unknown"
    others = [f":(exclude){name}" for name in WRITTEN]
    changed = subprocess.run([*git, "diff", "--quiet", "HEAD", "--", ".", *others], check=False).returncode
    return head.stdout.strip() + ("-dirty" if changed else "")


def write_json(target: str, figures: object) -> None:
    """Write figures to a file, or "-"."""
    text = json.dumps(figures, indent=2)
    if target == "-":
        print(text)
    else:
        Path(target).write_text(text + "\n")
