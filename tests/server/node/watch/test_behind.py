"""Watches that fall behind: unread streams, their memory, and how they catch up."""

from __future__ import annotations

import asyncio

import pytest

from raftstate.errors import ClosedError
from raftstate.server.machine.types import CompactTo
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.server.node.watch.scan import EVENT_OVERHEAD_BYTES
from tests.server.machine.rig import put
from tests.server.node.watch.rig import (
    SMALL,
    Reader,
    WatchRig,
    check_memory,
    create,
    created,
    drain,
    ends_of,
    events_of,
    held_events,
    poll,
    spec,
)


async def test_an_unread_stream_holds_a_limited_number_of_events_and_continues_from_there() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"", end=None))
    for n in range(2, 102):
        rig.put(b"k", b"%d" % n)
        rig.settle()
        check_memory(rig)
    assert stream.pending_bytes <= SMALL.stream_bytes
    assert len(stream.behind) == 2
    assert len(held_events(rig)) < 10
    assert rig.clock.soon == rig.jobs == rig.jobs.__class__(), (
        "the hub still reads events for the full stream"
    )
    everything = [(n, b"k", b"%d" % n) for n in range(2, 102)]
    assert drain(rig, stream) == {1: everything, 2: everything}
    assert stream.behind == {}
    rig.put(b"k", b"102")
    rig.clock.advance(0.002)
    assert drain(rig, stream) == {1: [(102, b"k", b"102")], 2: [(102, b"k", b"102")]}


async def test_one_slow_stream_does_not_delay_another() -> None:
    rig = WatchRig(SMALL)
    slow, quick = rig.open(), rig.open()
    await created(slow, spec(1, b"k"))
    await created(quick, spec(1, b"k"))
    for n in range(2, 60):
        rig.put(b"k", b"%d" % n)
        rig.clock.advance(0.002)
        assert events_of(poll(quick)) == {1: [(n, b"k", b"%d" % n)]}


async def test_a_slice_reads_a_limited_number_of_changes_and_so_does_a_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = WatchRig(SMALL, hands_out_changes=False)
    stream = rig.open()
    await created(stream, spec(1, b"none", prefix=True))
    read: list[int] = []
    scan = rig.machine_rig.tables.scan

    def counted(*args: object) -> object:
        read.append(0)
        for row in scan(*args):  # type: ignore[arg-type]
            read[-1] += 1
            yield row

    monkeypatch.setattr(rig.machine_rig.tables, "scan", counted)
    rig.write(*(put(n, b"k%d" % n) for n in range(1, 101)))
    read.clear()
    rig.settle()
    assert sum(read) == 100 + len(read) - 1, "a full slice looks where the next change is"
    assert max(read) == SMALL.on_loop.changes + 1
    await create(stream, spec(2, b"none", start=2))
    read.clear()
    rig.settle()
    assert sum(read) - (len(read) - 1) in range(100, 130)
    assert max(read) == SMALL.on_thread.changes + 1
    read.clear()
    rig.write(*(put(n, b"k%d" % n, b"v" * 1_000) for n in range(1, 10)))
    rig.settle()
    assert max(read) == 2 + 1, "a slice also has a limit of bytes, and then looks where the next change is"
    await create(stream, *[spec(3, b"k", prefix=True, start=2)])
    read.clear()
    drain(rig, stream)
    assert max(read) == SMALL.on_thread.changes + 1


async def test_a_pass_finds_a_limited_number_of_matches() -> None:
    rig = WatchRig(SMALL)
    streams = [rig.open() for _ in range(6)]
    for stream in streams:
        await created(stream, spec(1, b"k", prefix=True))
    rig.write(*(put(n, b"k%d" % n) for n in range(1, 4)))
    rig.clock.turn()
    assert [len(events_of(poll(stream))[1]) for stream in streams] == [2] * 6
    rig.settle()
    assert [len(events_of(poll(stream))[1]) for stream in streams] == [1] * 6


async def test_watches_that_are_behind_at_similar_positions_share_a_scan() -> None:
    rig = WatchRig(SMALL)
    for _ in range(100):
        rig.put(b"k")
    streams = [rig.open() for _ in range(4)]
    for n, stream in enumerate(streams):
        await created(stream, spec(1, b"none", start=2 + n))
    before = rig.reads
    rig.settle()
    alone = 100 / SMALL.on_thread.changes
    assert rig.reads - before < 4 * alone
    assert all(stream.up_to_date for stream in streams)


async def test_a_single_event_may_be_larger_than_the_limits() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    large = b"x" * 2 * SMALL.total_bytes
    for value in (b"1", large, large, b"2"):
        rig.put(b"k", value)
    rig.settle()
    news = [events_of(poll(stream))[1]]
    for _ in range(3):
        rig.settle()
        check_memory(rig)
        news.append(events_of(poll(stream))[1])
    assert news == [[(2, b"k", b"1")], [(3, b"k", large)], [(4, b"k", large)], [(5, b"k", b"2")]]


async def test_the_events_of_one_revision_may_be_delivered_in_parts_but_in_order() -> None:
    rig = WatchRig(SMALL)
    rig.write(*(put(n, b"k%02d" % n, b"v") for n in range(1, 40)))
    stream = rig.open()
    await created(stream, spec(1, b"k", prefix=True))
    rig.delete(b"k", b"l")
    rig.settle()
    first = events_of(poll(stream))[1]
    assert 0 < len(first) < 39
    assert first + drain(rig, stream)[1] == [(41, b"k%02d" % n, None) for n in range(1, 40)]


@pytest.mark.gate
async def test_all_streams_together_hold_a_limited_number_of_events_and_unread_streams_drop_theirs() -> None:
    rig = WatchRig(SMALL)
    silent = [rig.open() for _ in range(20)]
    for n, stream in enumerate(silent):
        await created(stream, spec(1, b"%02d" % n))
    reader = rig.open()
    await created(reader, spec(1, b"r"))
    for n in range(20):
        for _ in range(8):
            rig.put(b"%02d" % n)
            rig.put(b"r")
            rig.settle()
            check_memory(rig)
            assert len(events_of(poll(reader))[1]) == 1
    assert len(held_events(rig)) <= SMALL.total_bytes // EVENT_OVERHEAD_BYTES
    for n, stream in enumerate(silent):
        assert [key for _, key, _ in drain(rig, stream)[1]] == [b"%02d" % n] * 8
    assert drain(rig, reader) == {}


async def test_a_full_stream_that_dropped_its_events_gets_no_more_until_it_is_read() -> None:
    rig = WatchRig(WatchLimits(stream_bytes=4_000, total_bytes=4_000))
    silent, first, second = (rig.open() for _ in range(3))
    await created(silent, spec(1, b"s"))
    await created(first, spec(1, b"a"))
    await created(second, spec(1, b"b"))
    readers = [Reader(first), Reader(second)]
    assert [reader.read() for reader in readers] == [None, None]
    rig.put(b"s")
    rig.put(b"a", b"x" * 2_500)
    rig.settle()
    rig.put(b"s", b"x" * 1_500)
    rig.settle()
    assert silent.is_full, "the event of the first stream should leave no room"
    rig.put(b"b", b"x" * 600)
    rig.settle()
    assert (silent.is_full, silent.pending_bytes) == (True, 0)
    assert [len(events_of(reader.read())[1]) for reader in readers] == [1, 1]
    rig.settle()
    assert (silent.is_full, silent.pending_bytes) == (True, 0)
    assert len(drain(rig, silent)[1]) == 2


async def test_a_stream_that_lacks_memory_continues_once_another_stream_has_released_it() -> None:
    rig = WatchRig(WatchLimits(stream_bytes=2_000, total_bytes=2_000))
    first, second = rig.open(), rig.open()
    await created(first, spec(1, b"a"))
    await created(second, spec(1, b"b"))
    waiting = [asyncio.ensure_future(stream.next()) for stream in (first, second)]
    await asyncio.sleep(0)
    rig.put(b"a", b"x" * 1_500)
    rig.put(b"b", b"x" * 1_500)
    rig.settle()
    check_memory(rig)
    assert second.is_full
    assert len(events_of(await waiting[0])[1]) == 1
    rig.settle()
    assert len(events_of(await waiting[1])[1]) == 1


async def test_a_compaction_ends_a_watch_that_is_behind_it_after_the_events_that_it_holds() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"other"))
    for _ in range(40):
        rig.put(b"k")
    rig.settle()
    rig.compact(30)
    rig.settle()
    rig.sweep()
    news = poll(stream)
    got = [revision for revision, _, _ in events_of(news)[1]]
    assert got == list(range(2, 2 + len(got)))
    assert ends_of(news) == [(1, "OutOfRangeError", 30)]
    rig.put(b"other")
    rig.settle()
    assert events_of(poll(stream)) == {2: [(42, b"other", b"v")]}


async def test_a_compaction_can_overtake_a_scan_on_the_thread() -> None:
    rig = WatchRig(SMALL)
    for _ in range(40):
        rig.put(b"k")
    stream = rig.open()
    await created(stream, spec(1, b"k", start=2), spec(2, b"k", start=5))
    rig.clock.advance(0.002)
    assert len(rig.jobs) == 1
    rig.compact(5)
    rig.sweep()
    rig.settle()
    news = poll(stream)
    assert ends_of(news) == [(1, "OutOfRangeError", 5)]
    got = events_of(news)[2]
    got += drain(rig, stream)[2]
    assert [revision for revision, _, _ in got] == list(range(5, 42))


async def test_a_scan_that_sees_a_compaction_before_the_loop_does_skips_no_changes() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    for n in range(2, 60):
        rig.put(b"k", b"%d" % n)
    await created(stream, spec(1, b"k", start=3))
    while not rig.jobs:
        rig.clock.advance(0.002)
    rig.machine_rig.run(CompactTo(20))
    rig.run_job()
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {}
    assert ends_of(news) == [(1, "OutOfRangeError", 20)]


async def test_an_up_to_date_watch_survives_a_compaction_of_events_that_it_has_not_received_yet() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k", prev_kv=True))
    for n in range(2, 9):
        rig.put(b"k", b"%d" % n)
    rig.compact(8)
    rig.sweep()
    assert rig.machine.sweep_pending, "the hub holds the sweep back"
    rig.settle()
    rig.sweep()
    assert not rig.machine.sweep_pending
    assert [revision for revision, _, _ in events_of(poll(stream))[1]] == list(range(2, 9))


async def test_a_watch_that_ends_during_a_scan_gets_none_of_its_events() -> None:
    rig = WatchRig(SMALL)
    for _ in range(40):
        rig.put(b"k")
    stays, goes = rig.open(), rig.open()
    await created(stays, spec(1, b"k", start=2), spec(2, b"k", start=2))
    await created(goes, spec(1, b"k", start=2))
    rig.clock.advance(0.002)
    assert len(rig.jobs) == 1
    stays.cancel(1)
    goes.close()
    with pytest.raises(ClosedError):
        await goes.next()
    rig.run_job()
    got = drain(rig, stays)
    assert [revision for revision, _, _ in got[2]] == list(range(2, 42))
    assert 1 not in got
    assert (rig.hub.watch_count, rig.hub.memory.pending_bytes) == (1, 0)


async def test_a_watch_that_begins_at_a_revision_that_is_partly_read_misses_nothing() -> None:
    rig = WatchRig(SMALL)
    rig.write(*(put(n, b"k%d" % n) for n in range(1, 10)))
    stream = rig.open()
    await created(stream, spec(1, b"k", prefix=True))
    rig.delete(b"k", b"l")
    rig.clock.turn()
    assert rig.hub.groups.tail == (11, SMALL.on_loop.changes)
    await create(stream, spec(2, b"k", prefix=True, start=11))
    await create(stream, spec(3, b"k", prefix=True, start=12))
    rig.put(b"k")
    got = drain(rig, stream)
    assert got[1] == got[2] == [*((11, b"k%d" % n, None) for n in range(1, 10)), (12, b"k", b"v")]
    assert got[3] == [(12, b"k", b"v")]


async def test_a_scan_for_watches_that_are_behind_ends_where_the_others_stand() -> None:
    rig = WatchRig(WatchLimits(on_loop=SMALL.on_loop))
    stream = rig.open()
    await created(stream, spec(1, b"other"))
    for _ in range(8):
        rig.put(b"k")
    rig.settle()
    await create(stream, spec(2, b"k", start=2))
    rig.clock.advance(0.002)
    assert len(rig.jobs) == 1
    rig.write(*(put(n, b"k") for n in range(1, 8)))
    rig.run_job()
    rig.clock.advance(0)
    assert [revision for revision, _, _ in drain(rig, stream)[2]] == list(range(2, 17))


async def test_a_full_stream_takes_nothing_until_it_is_read() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"a"), spec(2, b"b"))
    for value in (b"x" * 1_000, b"x" * 3_000):
        rig.put(b"a", value)
    rig.put(b"b")
    rig.settle()
    assert [list(events_of(poll(stream))), list(drain(rig, stream))] == [[1], [1, 2]]


async def test_an_event_that_several_streams_hold_counts_once_for_the_total() -> None:
    rig = WatchRig(WatchLimits(stream_bytes=4_000, total_bytes=2_000))
    streams = [rig.open() for _ in range(5)]
    for stream in streams:
        await created(stream, spec(1, b"k"))
    rig.put(b"k", b"x" * 1_500)
    rig.settle()
    check_memory(rig)
    assert [len(events_of(poll(stream))[1]) for stream in streams] == [1] * 5


async def test_a_slice_serves_a_limited_number_of_groups() -> None:
    rig = WatchRig(SMALL)
    for _ in range(20):
        rig.put(b"k")
    stream = rig.open()
    await created(stream, *(spec(n, b"none", start=2) for n in range(1, 9)))
    rig.clock.advance(0.002)
    assert [group.scan is not None for group in stream.behind].count(True) == SMALL.groups
    drain(rig, stream)
    assert stream.behind == {}


async def test_a_scan_that_ends_after_the_node_stopped_is_dropped() -> None:
    rig = WatchRig(SMALL)
    for _ in range(40):
        rig.put(b"k")
    stream = rig.open()
    await created(stream, spec(1, b"k", start=2))
    rig.clock.advance(0.002)
    rig.hub.close()
    rig.run_job()
    rig.clock.advance(10)
    assert rig.jobs == rig.jobs.__class__()


async def test_a_cancelled_watch_counts_for_the_limit_until_its_end_is_read() -> None:
    rig = WatchRig(WatchLimits(watches=10))
    stream = rig.open()
    made = 0
    for n in range(50):
        try:
            await create(stream, spec(n, b"k"))
        except Exception:  # noqa: BLE001 - another test checks the error
            continue
        made += 1
        stream.cancel(n)
    assert made == 10
