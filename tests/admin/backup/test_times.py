"""The times that a backup stores with revisions."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import pairwise

import pytest

from raftstate.admin.backup.layout import Moment
from raftstate.admin.backup.times import MOMENTS_MAX, Times
from raftstate.protocol.types import RevisionAt, RevisionTime
from raftstate.server.machine.rows.hot_rows import Point
from raftstate.server.machine.times import find_time
from raftstate.server.machine.types import MACHINE_VERSION

SECOND_MS, MINUTE_MS = 1_000, 60_000
START_MS = 1_800_000_000_000


class Node:
    """Answers which revision was when, but only one question at a time, as a busy node does."""

    def __init__(self, points: Sequence[Point]) -> None:
        self.points = points
        self.asked = 0
        self._answering = False

    async def revision_at(self, time: float) -> RevisionAt:
        assert not self._answering, "two questions at once"
        self._answering = True
        self.asked += 1
        await asyncio.sleep(0)  # lets other questions arrive
        found, following, *ends = find_time(self.points, int(time * 1_000), MACHINE_VERSION)
        self._answering = False
        after = None if following is None else RevisionTime(following.revision, following.time_ms / 1_000)
        oldest, newest = (RevisionTime(point.revision, point.time_ms / 1_000) for point in ends)
        return RevisionAt(found.revision, found.time_ms / 1_000, after, oldest, newest)


@pytest.mark.parametrize("break_ms", [3 * MINUTE_MS, 7 * 24 * 60 * MINUTE_MS])
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_a_break_takes_a_few_questions(break_ms: int, is_compacted: bool) -> None:
    """With a question for each second of a break, a busy node never answered them all in time."""
    old, new = Point(10, START_MS), Point(11, START_MS + break_ms)
    node = Node([new] if is_compacted else [old, new])
    moments, time_ms = await Times(node, START_MS).take(11)
    assert (moments[-1], time_ms) == (Moment(new.revision, new.time_ms), new.time_ms)
    assert node.asked <= 3


@pytest.mark.gate
async def test_the_writes_of_an_hour_get_times_some_seconds_apart() -> None:
    points = [Point(number, START_MS + number * SECOND_MS) for number in range(3_600)]
    node = Node(points)
    moments, time_ms = await Times(node, START_MS).take(3_599)
    assert time_ms == points[-1].time_ms
    assert {Point(moment.revision, moment.time_ms) for moment in moments} <= set(points)
    apart_ms = {later.time_ms - earlier.time_ms for earlier, later in pairwise(moments)}
    assert max(apart_ms) <= 8 * SECOND_MS
    assert node.asked <= MOMENTS_MAX + 1
