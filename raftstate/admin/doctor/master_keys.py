"""Checks who can get at the master keys."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from raftstate.admin.doctor.finding import Finding, ok, warning
from raftstate.encryption.keyring import KEYS_FILE_VARIABLE, exposure


def diagnose() -> Iterator[Finding]:
    """Yield a finding about the file that the environment names, if it names one. Raises OSError."""
    if name := os.environ.get(KEYS_FILE_VARIABLE):
        found = exposure(Path(name).expanduser())
        yield warning("master keys", *found) if found else ok("master keys", f"only its owner can use {name}")
