"""Gives this process a wrong clock. Servers in other processes keep the right one."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftstate.protocol import clocks

DAY_S = 86_400
YEAR_S = 365 * DAY_S


class WrongClock:
    """The system's time of day, as raftstate reads it. `ahead_s` sets it; negative: behind."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.ahead_s = 0
        time_ns, system_time_s = time.time_ns, clocks.system_time_s
        monkeypatch.setattr(time, "time_ns", lambda: time_ns() + self.ahead_s * 10**9)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        monkeypatch.setattr(clocks, "system_time_s", lambda: system_time_s() + self.ahead_s)

    @contextmanager
    def shifted(self, ahead_s: int) -> Iterator[None]:
        self.ahead_s = ahead_s
        try:
            yield
        finally:
            self.ahead_s = 0


@pytest.fixture
def wrong_clock(monkeypatch: pytest.MonkeyPatch) -> WrongClock:
    return WrongClock(monkeypatch)
