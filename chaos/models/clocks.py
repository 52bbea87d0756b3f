"""Gives the programs of the scenario wrong clocks. Each follows a file in its own folder, as a node does."""

from __future__ import annotations

import importlib
import time
from pathlib import Path

from cluster import shifted
from raftstate.protocol import clocks

JUMP_S = 365 * 86_400
KEEP_S = 30 * 86_400
"""Nothing expires within a run, except by a wrong clock."""


def follow(folder: Path) -> None:
    """Let this process take its time of day from the file that `cluster.shifted.shift` writes."""
    # gRPC's core keeps the real time. So this module, which sets its deadlines, must bind the real clock.
    importlib.import_module("raftstate.client.connection.channels")
    shifted.follow(folder)
    # If only Python's clock moved, the client would take that for a test with freezegun.
    time.time = clocks.system_time_s = lambda: time.time_ns() / 1e9


def is_wrong() -> bool:
    """Return whether this process's time of day is shifted now."""
    return abs(time.time() - time.clock_gettime(time.CLOCK_REALTIME)) > JUMP_S / 2
