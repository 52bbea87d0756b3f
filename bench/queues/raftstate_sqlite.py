"""raftstate's queue in a SQLite file."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.queues import Server
from bench.queues.raftstate import connect, missing

__all__ = ["connect", "missing", "serve"]

SETTINGS = "1 file that all processes open, fsync before every acknowledgement, AsyncClient; keeps ended jobs"


@contextmanager
def serve(scratch: Path) -> Iterator[Server]:
    """Yield the URL of a new SQLite file, which needs no server."""
    url = f"sqlite:///{scratch / 'state.db'}"
    yield Server(url, url, SETTINGS)
