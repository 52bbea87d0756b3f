"""Runs `python -m bench`, and skips a test whose system is missing."""

from __future__ import annotations

import subprocess
import sys

import pytest


def skip_if(fault: str | None) -> None:
    if fault:
        pytest.skip(fault)


def bench(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "bench", *arguments], capture_output=True, text=True, check=False
    )
