"""Gives nodes a quota of CPU time, as a pod's limit does. It uses signals, so it needs no root."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

PERIOD_S = 0.1
"""A node can save up its quota for this long, and owes at most twice as much. That bounds each pause."""
_CHECK_S = 0.005


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process. Linux has a clock for each, which is exact to the nanosecond."""
    return time.clock_gettime(~pid << 3 | 2)


@contextmanager
def limited(pids: list[int], cores: float) -> Iterator[None]:
    """Let each process use this share of a core while the block runs. None may end meanwhile."""
    stop = threading.Event()

    def enforce() -> None:
        used_s, left_s, then_s = {pid: cpu_s(pid) for pid in pids}, dict.fromkeys(pids, 0.0), time.monotonic()
        while not stop.wait(_CHECK_S):
            earned_s, then_s = cores * (time.monotonic() - then_s), time.monotonic()
            for pid in pids:
                before_s, used_s[pid] = used_s[pid], cpu_s(pid)
                balance_s = left_s[pid] + earned_s - (used_s[pid] - before_s)
                left_s[pid] = max(-2 * PERIOD_S * cores, min(balance_s, PERIOD_S * cores))
                os.kill(pid, signal.SIGCONT if balance_s >= 0 else signal.SIGSTOP)

    with ThreadPoolExecutor() as pool:
        enforcing = pool.submit(enforce)
        try:
            yield
        finally:
            stop.set()
            pool.shutdown()
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        enforcing.result()
