"""Large news wait for a turn: the number of their copies is limited, and no stream waits for ever."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from raftstate.errors import ClosedError, ResourceExhaustedError
from raftstate.server.node.service import WatchNews
from raftstate.server.node.watch.event_budget import WAIT_NS_MAX
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.server.node.watch.stream import Watches
from raftstate.server.node.watch.waiting import Later
from tests.server.node.watch.rig import WatchRig, created, spec

LARGE = b"x" * 1_000
"""About 1,400 bytes with the overhead of an event."""
ROOM_FOR_TWO = WatchLimits(small_bytes=1_000, large_bytes=3_000, turn_bytes=100_000)


async def streams_of(rig: WatchRig, count: int) -> list[Watches]:
    """Open streams, each with a watch of the key k."""
    streams = [rig.open() for _ in range(count)]
    for stream in streams:
        await created(stream, spec(1, b"k"))
    return streams


def read_all(streams: list[Watches]) -> list[asyncio.Task[WatchNews]]:
    return [asyncio.create_task(stream.next()) for stream in streams]


async def turns(rig: WatchRig, count: int = 20) -> None:
    """Let `count` turns of the loop pass."""
    for _ in range(count):
        rig.clock.turn()
        await asyncio.sleep(0)


def done(tasks: list[asyncio.Task[WatchNews]]) -> list[int]:
    return [number for number, task in enumerate(tasks) if task.done() and not task.cancelled()]


async def end(tasks: list[asyncio.Task[WatchNews]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_a_copy_of_a_large_value_is_handed_out_once_another_one_was_written() -> None:
    rig = WatchRig(ROOM_FOR_TWO)
    streams = await streams_of(rig, 5)
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all(streams)
    await turns(rig)
    assert done(tasks) == [0, 1]
    assert rig.hub.memory.pending_bytes == 3 * 1_401  # the event itself, and a copy for each of two streams
    again = asyncio.create_task(streams[1].next())
    await turns(rig)
    assert done(tasks) == [0, 1, 2]
    streams[0].close()
    await turns(rig)
    assert done(tasks) == [0, 1, 2, 3]
    assert all(task.result().events[0][1][0].kv.value == LARGE for task in tasks[:4])
    await end([*tasks, again])
    for stream in streams:
        stream.close()
    assert rig.hub.memory.pending_bytes == 0


@pytest.mark.case(185)
async def test_news_that_grow_after_their_turn_has_come_wait_again() -> None:
    rig = WatchRig(replace(ROOM_FOR_TWO, turn_streams=4))
    streams = await streams_of(rig, 4)
    await turns(rig)
    streams += await streams_of(rig, 4)
    await turns(rig)
    for stream in streams:
        stream.wake()
    tasks = read_all(streams)
    await asyncio.sleep(0)
    assert done(tasks) == [0, 1, 2, 3]
    rig.clock.turn()  # the others get their turn, without news so far
    rig.put(b"k", LARGE)
    rig.settle()
    await turns(rig)
    assert done(tasks) == [0, 1, 2, 3, 4, 5]
    await end(tasks)


async def test_small_news_do_not_wait_for_large_ones() -> None:
    rig = WatchRig(ROOM_FOR_TWO)
    streams = await streams_of(rig, 4)
    other = rig.open()
    await created(other, spec(1, b"other"))
    rig.put(b"k", LARGE)
    rig.put(b"other")
    rig.settle()
    tasks = read_all([*streams, other])
    await turns(rig)
    assert done(tasks) == [0, 1, 4]
    await end(tasks)


async def test_one_turn_of_the_loop_hands_out_a_bounded_number_of_bytes() -> None:
    rig = WatchRig(WatchLimits(small_bytes=2_000, turn_bytes=3_000))
    streams = await streams_of(rig, 5)
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all(streams)
    await asyncio.sleep(0)
    assert done(tasks) == [0, 1]
    for expected in ([0, 1, 2, 3], [0, 1, 2, 3, 4]):
        rig.clock.turn()
        await asyncio.sleep(0)
        assert done(tasks) == expected


async def test_news_larger_than_the_limit_for_all_copies_are_handed_out_alone() -> None:
    rig = WatchRig(WatchLimits(small_bytes=100, large_bytes=200, turn_bytes=300))
    streams = await streams_of(rig, 2)
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all(streams)
    await turns(rig)
    assert done(tasks) == [0]
    streams[0].written()
    await turns(rig)
    assert done(tasks) == [0, 1]


async def test_a_stream_that_does_not_read_large_news_is_closed_once_others_have_waited_for_long() -> None:
    rig = WatchRig(ROOM_FOR_TWO)
    streams = await streams_of(rig, 3)
    given_up = [asyncio.create_task(stream.until_given_up()) for stream in streams]
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all(streams[:2])
    await turns(rig)
    rig.clock.advance(2 * WAIT_NS_MAX / 1e9)
    await turns(rig)
    assert not any(task.done() for task in given_up)  # no other stream waited
    tasks += read_all(streams[2:])
    await turns(rig)
    assert done(tasks) == [0, 1]
    rig.clock.advance(0.001)
    await turns(rig)
    assert [task.done() for task in given_up] == [True, False, False]
    with pytest.raises(ResourceExhaustedError, match="has not read 1401 bytes of events within 10 s"):
        await given_up[0]
    assert done(tasks) == [0, 1, 2]
    with pytest.raises(ClosedError):
        await streams[0].next()
    for task in given_up[1:]:
        task.cancel()


async def test_a_stream_that_waits_for_its_turn_gets_an_error_when_the_node_stops() -> None:
    rig = WatchRig(ROOM_FOR_TWO)
    streams = await streams_of(rig, 3)
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all(streams)
    await turns(rig)
    rig.hub.close()
    with pytest.raises(ClosedError):
        await tasks[2]


async def test_a_stream_that_no_longer_waits_for_its_turn_does_not_delay_others() -> None:
    rig = WatchRig(ROOM_FOR_TWO)
    streams = await streams_of(rig, 4)
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all(streams)
    await turns(rig)
    tasks[2].cancel()
    await turns(rig)
    streams[0].written()
    await turns(rig)
    assert done(tasks) == [0, 1, 3]


async def test_news_that_are_handed_out_but_not_written_count_for_their_stream() -> None:
    rig = WatchRig(WatchLimits(stream_bytes=3_000))
    [stream] = await streams_of(rig, 1)
    for _ in range(2):
        rig.put(b"k", LARGE)
        rig.settle()
    first = await stream.next()
    assert [len(events) for _, events in first.events] == [2]
    rig.put(b"k", LARGE)
    rig.settle()
    assert (stream.pending_bytes, stream.waiting_bytes) == (2 * 1_401, 0)
    second = asyncio.create_task(stream.next())
    await turns(rig)
    rig.settle()
    await turns(rig)
    assert [len(events) for _, events in second.result().events] == [1]


async def test_a_slow_reader_is_not_closed_while_there_is_memory() -> None:
    rig = WatchRig(WatchLimits(small_bytes=1_000, large_bytes=100_000, turn_bytes=2_000))
    [slow, *others] = await streams_of(rig, 9)
    rig.put(b"k", LARGE)
    rig.settle()
    tasks = read_all([slow])
    await turns(rig)
    assert done(tasks) == [0]
    rig.clock.advance(2 * WAIT_NS_MAX / 1e9)
    # Each turn of the loop serves one stream, so the others wait for a turn and not for memory.
    given_up = asyncio.create_task(slow.until_given_up())
    tasks += read_all(others)
    for _ in range(20):
        await turns(rig, 1)
        rig.clock.advance(0.001)
    assert done(tasks) == list(range(9))
    assert not given_up.done()
    await end([given_up])  # type: ignore[list-item]


def test_removed_watches_of_future_revisions_use_no_memory() -> None:
    class Waits:
        def __init__(self, first_revision: int) -> None:
            self.first_revision = first_revision

    later = Later()
    later.add(Waits(5))  # type: ignore[arg-type]
    for _ in range(1_000):
        group = Waits(1 << 60)
        later.add(group)  # type: ignore[arg-type]
        later.remove(group)  # type: ignore[arg-type]
    assert len(later._revisions) < 100
    assert later.first == 5
