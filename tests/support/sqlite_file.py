"""Reaches a store's SQLite file as another program would."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftstate.engines.sqlite import commands

if sys.platform != "win32":
    import fcntl

ON_SQLITE = [pytest.mark.sqlite, pytest.mark.gate]


def sql(path: Path, statement: str, *values: object) -> list[Any]:
    """Run one statement, and return its rows."""
    with locked(path), closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as db:
        return db.execute(statement, values).fetchall()


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the writers' lock, like a process that is stopped during a commit."""
    with open(f"{path}-lock", "ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a child may have a copy of the descriptor


@contextmanager
def clock_shifted(seconds: int) -> Iterator[None]:
    """Let the commits of this process see another time of day."""
    clock = SimpleNamespace(monotonic_ns=time.monotonic_ns, time_ns=lambda: time.time_ns() + seconds * 10**9)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commands, "time", clock)
        yield


def bytes_of(path: Path) -> bytes:
    """Return all files of a store. Another process reads them, so that this one keeps its locks."""
    return subprocess.run(["cat", *path.parent.glob(f"{path.name}*")], capture_output=True, check=True).stdout


def put_elsewhere(url: str, key: str) -> None:
    """Let another process open the store, put a key, and close the store."""
    program = f"import raftstate\nwith raftstate.connect({url!r}, timeout=60) as s: s.put({key!r}, b'')"
    subprocess.run([sys.executable, "-c", program], check=True)
