"""Times calls and counts their requests, with the raftstate that this process has imported."""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest import mock

from bench.features.catalog import FEATURES
from bench.features.feature import Call
from bench.features.stage import Engine, Servers, Stage
from raftstate.client.api.base import BaseClient


class Side(NamedTuple):
    """One of the calls that take turns: that of a feature, or of its peer."""

    feature: str
    engine: Engine
    size: int
    is_peer: bool = False


class Turn(NamedTuple):
    """The medians of some calls in a row. A request is one read or write of a client of this process."""

    ms: float
    reads: int
    writes: int


class Timer(ExitStack):
    """Prepares calls and times them. The stages of a group last until another group is prepared."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._seed = seed
        self._requests = self.enter_context(_counting())
        self._servers = self.enter_context(Servers())
        self._group = ""
        self._open_stages = self.enter_context(ExitStack())
        self._stages: dict[tuple[Engine, int], Stage] = {}
        self._calls: dict[Side, Call] = {}

    def prepare(self, side: Side) -> None:
        """Start and fill what a call needs."""
        feature = FEATURES[side.feature]
        if feature.group != self._group:
            self._open_stages.close()
            self._stages.clear()
            self._calls.clear()
            self._group = feature.group
        place = side.engine, side.size
        if place not in self._stages:
            self._stages[place] = self._open_stages.enter_context(Stage(self._servers, *place, self._seed))
        prepare = feature.peers[side.engine].prepare if side.is_peer else feature.prepare
        self._calls[side] = prepare(self._stages[place])

    def take_turn(self, side: Side, seconds: float) -> Turn:
        """Make a prepared call, and repeat it for so long."""
        call = self._calls[side]
        end_s = time.perf_counter() + seconds
        samples: list[Turn] = []
        while not samples or time.perf_counter() < end_s:
            call.before()
            self._requests.clear()
            began_s = time.perf_counter()
            call.run()
            ms = 1_000 * (time.perf_counter() - began_s)
            samples.append(Turn(ms, self._requests["_read"], self._requests["_execute"]))
        return Turn(*map(statistics.median_low, zip(*samples, strict=True)))


@contextmanager
def _counting() -> Iterator[Counter[str]]:
    """Count the calls of the two methods through which a client sends its requests."""
    counts = Counter[str]()

    def counted(method: Callable[..., Any]) -> Callable[..., Any]:
        def count_and_call(*arguments: Any, **named: Any) -> Any:
            counts[method.__name__] += 1
            return method(*arguments, **named)

        return count_and_call

    with mock.patch.multiple(
        BaseClient, _read=counted(BaseClient._read), _execute=counted(BaseClient._execute)
    ):
        yield counts
