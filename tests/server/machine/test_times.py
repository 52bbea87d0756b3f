"""Finding the latest revision at a given time."""

from __future__ import annotations

import random

import pytest

from raftstate.errors import DataLossError, OutOfRangeError, UnimplementedError
from raftstate.server.machine.new_cluster import begin_new_cluster, end_history
from raftstate.server.machine.rows.hot_rows import TIMES_KEY, Point, read_times
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.times import TimeFound
from raftstate.server.machine.types import CompactTo, MoveTo
from raftstate.server.machine.verify import check_state
from tests.server.machine.rig import CLUSTER, MEMBERS, Rig, batch, delete, entry, put

HOUR_MS = 3_600_000
START_MS = 1_700_000_000_000


def write_at(rig: Rig, time_ms: int, count: int = 1) -> int:
    """Make revisions; return the last of them."""
    rig.run(batch(*(put(n, b"k", b"") for n in range(1, count + 1))), wall_ms=time_ms)
    return rig.machine.revision


def test_each_time_finds_the_revision_that_was_the_latest() -> None:
    rig = Rig()
    first = Point(write_at(rig, START_MS, 5), START_MS)
    second = Point(write_at(rig, START_MS + 10_000), START_MS + 10_000)
    rig.run(wall_ms=START_MS + 60_000)  # a tick, which makes no revision
    rig.reload()
    assert rig.reader.revision_at(START_MS) == TimeFound(first, second, first, second)
    assert rig.reader.revision_at(START_MS + 9_999) == TimeFound(first, second, first, second)
    assert rig.reader.revision_at(START_MS + HOUR_MS) == TimeFound(second, None, first, second)
    with pytest.raises(OutOfRangeError, match=f"known are times from {START_MS} on"):
        rig.reader.revision_at(START_MS - 1)


def test_only_the_last_write_of_a_second_is_kept() -> None:
    rig = Rig()
    for ms in range(0, 3_000, 100):
        write_at(rig, START_MS + ms)
    found = rig.reader.revision_at(START_MS + 1_950)
    assert found.found == Point(rig.machine.revision - 10, START_MS + 1_900)
    assert read_times(rig.tables) == [found.oldest, found.found]


@pytest.mark.gate
def test_the_table_of_times_stays_small_and_its_error_is_a_small_part_of_the_age() -> None:
    rig, draw = Rig(), random.Random(1)
    made: list[Point] = []
    now_ms = START_MS
    for _ in range(240):
        entries = []
        for index in range(rig.machine.applied_index + 1, rig.machine.applied_index + 51):
            now_ms += draw.choice((300, 900, 2_000, 9_000))
            made.append(Point(rig.machine.revision + len(entries) + 1, now_ms))
            entries.append(entry(index, batch(put(1, b"k", b"")), wall_ms=now_ms))
        rig.apply(*entries)
        assert rig.machine.revision == made[-1].revision
    assert len(read_times(rig.tables)) < 1_900  # for ten hours of writes
    for asked in draw.sample(made, 500):
        found = rig.reader.revision_at(asked.time_ms)
        assert found.next is None or found.found.revision <= asked.revision < found.next.revision
        assert asked.time_ms - found.found.time_ms <= max(1_000, (now_ms - asked.time_ms) / 256) + 9_000
    check_state(rig.tables)


@pytest.mark.parametrize("off_ms", [1_000 * HOUR_MS, -1_000 * HOUR_MS])
def test_times_find_their_revisions_once_a_wrong_clock_was_put_right(off_ms: int) -> None:
    rig = Rig()
    before, _, after = (
        [Point(write_at(rig, time_ms), time_ms) for time_ms in range(start_ms, start_ms + 9_000, 3_000)]
        for start_ms in (START_MS, START_MS + 10_000 + off_ms, START_MS + 20_000)
    )
    rig.reload()
    for point in (before[0], before[-1], *after):
        assert rig.reader.revision_at(point.time_ms + 500).found == point
    assert rig.reader.revision_at(START_MS + 15_000) == TimeFound(before[-1], after[0], before[0], after[-1])
    check_state(rig.tables)


def test_a_compaction_drops_all_points_before_it_but_one() -> None:
    rig = Rig()
    points = [Point(write_at(rig, START_MS + 5_000 * n, 3), START_MS + 5_000 * n) for n in range(6)]
    rig.run(CompactTo(points[2].revision + 1), wall_ms=START_MS + 30_000)
    assert rig.reader.revision_at(START_MS + 12_000).oldest == points[2]
    rig.run(CompactTo(points[5].revision), wall_ms=START_MS + 30_000)
    assert rig.reader.revision_at(START_MS + HOUR_MS) == TimeFound(points[5], None, points[5], points[5])
    rig.reload()
    assert rig.reader.revision_at(START_MS + HOUR_MS) == TimeFound(points[5], None, points[5], points[5])


def test_times_are_kept_from_the_move_to_version_4_on() -> None:
    rig = Rig(machine_version=3)
    before = write_at(rig, START_MS)
    with pytest.raises(UnimplementedError, match="the cluster is at 3"):
        rig.reader.revision_at(START_MS)
    rig.run(MoveTo(4), wall_ms=START_MS + 5_000)
    known = Point(before, START_MS + 5_000)
    assert rig.reader.revision_at(START_MS + 5_000) == TimeFound(known, None, known, known)


def test_the_digest_covers_the_times() -> None:
    digests = set()
    for later_ms in (0, 0, 1):
        rig = Rig()
        write_at(rig, START_MS)
        write_at(rig, START_MS + 5_000 + later_ms)
        write_at(rig, START_MS + 9_000)
        digests.add(rig.machine.digest)
    assert len(digests) == 2


def test_a_new_cluster_made_from_the_state_has_no_times_of_the_past() -> None:
    rig = Rig()
    write_at(rig, START_MS)
    write_at(rig, START_MS + 5_000)
    end_history(rig.tables)
    rig.reload()
    while rig.machine.sweep_pending:
        rig.machine.sweep(rig.tables, 100)
    begin_new_cluster(rig.tables, CLUSTER + 1, MEMBERS[:1])
    rig.reload()
    with pytest.raises(OutOfRangeError, match="no write has been stamped yet"):
        rig.reader.revision_at(START_MS + 6_000)
    rig.run(batch(delete(1, b"none")), wall_ms=START_MS + 9_000)
    assert rig.reader.revision_at(START_MS + 9_000).found == Point(rig.machine.revision, START_MS + 9_000)
    check_state(rig.tables)


def test_a_damaged_table_is_found() -> None:
    rig = Rig()
    write_at(rig, START_MS)
    write_at(rig, START_MS + 5_000)
    row = rig.tables.get(Table.HOT, TIMES_KEY)
    assert row is not None
    rig.tables.put(Table.HOT, TIMES_KEY, row[:-1] + bytes([row[-1] ^ 1]))
    with pytest.raises(DataLossError, match="damaged"):
        check_state(rig.tables)
