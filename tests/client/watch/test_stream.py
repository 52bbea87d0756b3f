"""Watches on nodes that break, lag, stall and refuse deliver each event once and in order."""

from __future__ import annotations

import asyncio
import math
import random

import pytest

from raftstate.client.watch import inbox
from raftstate.client.watch import stream as watch_stream
from raftstate.client.watch.inbox import WatchEvent
from raftstate.client.watch.watch import AsyncWatch
from raftstate.errors import (
    DeadlineError,
    OutOfRangeError,
    ResourceExhaustedError,
    WrongClusterError,
)
from raftstate.pb.v1 import common_pb2, watch_pb2
from tests.client.fake_watch import FakeWatches, put, refused, take, unavailable, wanted
from tests.support.waiting import until_async

# ---- streams that end


@pytest.mark.parametrize("keep", [0, 1, 2, 3])
async def test_the_next_node_continues_wherever_a_stream_breaks(nodes: FakeWatches, keep: int) -> None:
    nodes.portion = 2
    async with nodes.watch(prefix="k") as watch:
        stream = nodes.nodes[0].stream
        assert stream is not None
        nodes.write((b"k1", b""), (b"k2", b""), (b"k3", b""))
        nodes.write((b"k4", b""), (b"k5", b""))
        assert stream.waiting == 3
        stream.break_off(keep)
        assert await take(watch, 5) == [(2, "k1"), (2, "k2"), (2, "k3"), (3, "k4"), (3, "k5")]
        nodes.write((b"k6", b""))
        assert await take(watch, 1) == [(4, "k6")]
    assert nodes.serving is nodes.nodes[1]


async def test_a_stream_that_its_node_ends_normally_is_replaced(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        nodes.write((b"k", b""))
        assert nodes.serving is not None
        nodes.serving.stream.end()
        nodes.write((b"k", b""))
        assert await take(watch, 2) == [(2, "k"), (3, "k")]


async def test_a_new_watch_keeps_its_first_revision_if_the_stream_breaks_before_any_event(
    nodes: FakeWatches,
) -> None:
    async with nodes.watch("k") as watch:
        nodes.nodes[0].stream.break_off()
        nodes.nodes[0].lagging = True
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]
    assert [create.start_revision for create in nodes.nodes[1].streams[0].creates()] == [2]


async def test_a_watch_that_was_not_created_yet_begins_at_the_present_of_the_next_node(
    nodes: FakeWatches,
) -> None:
    nodes.nodes[0].silent = True
    watch = nodes.watch("k")
    entering = asyncio.create_task(watch._begin(5))
    await until_async(lambda: nodes.nodes[0].stream is not None and nodes.nodes[0].stream.requests)
    nodes.nodes[0].stream.break_off()
    await entering
    assert [create.start_revision for create in nodes.nodes[1].streams[0].creates()] == [0]
    await watch.close()


async def test_a_watch_waits_for_a_node_that_lags(nodes: FakeWatches) -> None:
    nodes.nodes[1].lagging = True
    async with nodes.watch("k") as watch:
        for _ in range(3):
            nodes.write((b"k", b""))
        assert await take(watch, 3) == [(2, "k"), (3, "k"), (4, "k")]
        nodes.nodes[0].stream.break_off()
        await until_async(lambda: nodes.nodes[1].stream is not None and nodes.nodes[1].stream.watches)
        nodes.nodes[1].stream.progress()
        nodes.nodes[1].apply(3)
        nodes.write((b"k", b""))
        nodes.nodes[1].apply(5)
        assert await take(watch, 1) == [(5, "k")]


async def test_events_below_the_resume_point_are_never_taken(nodes: FakeWatches) -> None:

    async with nodes.watch("k", start_revision=5) as watch:
        stream = nodes.nodes[0].stream
        assert stream is not None
        events = [put(b"k", revision) for revision in (3, 4, 5)]
        stream.say(events=[watch_pb2.WatchEvents(watch_ids=[1], events=events)])
        assert await take(watch, 1) == [(5, "k")]


async def test_events_of_a_replaced_creation_are_ignored(nodes: FakeWatches) -> None:

    async with nodes.watch("k") as watch:
        nodes.nodes[0].stream.break_off()
        await until_async(lambda: nodes.nodes[1].stream is not None and nodes.nodes[1].stream.watches)
        nodes.nodes[1].stream.say(events=[watch_pb2.WatchEvents(watch_ids=[1], events=[put(b"k", 9)])])
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]


async def test_an_iteration_continues_after_a_time_without_any_node(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        for node in nodes.nodes:
            node.down = True
        nodes.nodes[0].stream.break_off()
        with pytest.raises(
            DeadlineError, match=r"no node serves the watch at present; tried n1:1 .*went away"
        ):
            await watch.next(0.1)
        for node in nodes.nodes:
            node.down = False
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]


# ---- nodes that are of no use


async def test_a_node_that_does_not_answer_is_left(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_stream, "FIRST_S", 0.01)
    monkeypatch.setattr(watch_stream, "QUIET_S", 0.01)
    async with nodes.watch("k") as watch:
        nodes.nodes[0].answers = False
        nodes.nodes[0].lagging = True
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]
    assert nodes.nodes[0].streams[0].cancelled


async def test_a_node_that_takes_a_stream_and_says_nothing_is_left(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_stream, "FIRST_S", 0.01)
    await nodes.tracker.locate()  # only a node that has answered is chosen
    nodes.nodes[0].silent = True
    nodes.nodes[0].answers = False
    async with nodes.watch("k"):
        assert nodes.serving is nodes.nodes[1]


@pytest.mark.parametrize("url_has_all", [True, False])
async def test_a_node_that_reports_twice_that_it_has_no_leader_is_left(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch, url_has_all: bool
) -> None:
    monkeypatch.setattr(watch_stream, "FIRST_S", 0.01)
    monkeypatch.setattr(watch_stream, "QUIET_S", 0.01)
    monkeypatch.setattr(watch_stream, "SILENT_S", math.inf)  # a real node keeps sending progress notes
    if not url_has_all:
        nodes.connect_to_first_only()
    async with nodes.watch("k"):
        nodes.nodes[0].leads, nodes.nodes[0].leader_id = False, 0
        await until_async(lambda: nodes.serving is nodes.nodes[1])
        assert nodes.nodes[0].asked >= 2


async def test_a_node_without_a_leader_is_kept_if_no_other_can_be_reached(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_stream, "FIRST_S", 0.001)
    monkeypatch.setattr(watch_stream, "QUIET_S", 0.001)
    nodes.connect_to_first_only()
    nodes.nodes[1].answers = nodes.nodes[2].answers = False
    async with nodes.watch("k"):
        nodes.nodes[0].leads, nodes.nodes[0].leader_id = False, 0
        await until_async(lambda: nodes.nodes[0].asked >= 20)
        assert [len(node.streams) for node in nodes.nodes] == [1, 0, 0]


async def test_a_stream_without_even_progress_notes_is_left(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_stream, "FIRST_S", 0.01)
    monkeypatch.setattr(watch_stream, "QUIET_S", 0.01)
    monkeypatch.setattr(watch_stream, "SILENT_S", 0.02)
    async with nodes.watch("k"):
        await until_async(lambda: nodes.serving is nodes.nodes[1])


async def test_a_quiet_but_healthy_node_is_kept(nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_stream, "FIRST_S", 0.001)
    monkeypatch.setattr(watch_stream, "QUIET_S", 0.001)
    async with nodes.watch("k"):
        await until_async(lambda: nodes.nodes[0].asked >= 20)
        assert [len(node.streams) for node in nodes.nodes] == [1, 0, 0]


# ---- refusals


async def test_a_compacted_revision_ends_the_watch_after_the_events_before_it(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        for _ in range(3):
            nodes.write((b"k", b""))
        await until_async(lambda: len(watch._inbox.events) == 3)
        nodes.compacted = 9
        nodes.nodes[0].stream.break_off()
        await until_async(lambda: watch._inbox.error is not None)
        assert await take(watch, 3) == [(2, "k"), (3, "k"), (4, "k")]
        for _ in range(2):
            with pytest.raises(OutOfRangeError, match="revision 4 is compacted") as caught:
                await watch.next()
            assert caught.value.detail["compacted_revision"] == 9


async def test_entering_a_watch_of_a_compacted_revision_raises(nodes: FakeWatches) -> None:
    nodes.compacted = 9
    with pytest.raises(OutOfRangeError) as caught:
        async with nodes.watch("k", start_revision=4):
            pass
    assert caught.value.detail["compacted_revision"] == 9


async def test_a_new_watch_reports_a_limit_and_a_moving_one_waits_for_room(nodes: FakeWatches) -> None:
    limit = refused(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED, "too many watches")
    nodes.nodes[0].refusals.append(limit)
    with pytest.raises(ResourceExhaustedError, match="too many watches"):
        async with nodes.watch("k"):
            pass
    nodes.nodes[1].refusals.append(limit)
    async with nodes.watch("k") as watch:
        nodes.nodes[0].stream.break_off()
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]
    assert len(nodes.nodes[1].streams[0].creates()) == 2


async def test_a_node_without_a_leader_is_asked_again(nodes: FakeWatches) -> None:
    nodes.nodes[0].refusals.extend([refused(common_pb2.ERROR_CODE_NO_LEADER)] * 3)
    async with nodes.watch("k"):
        assert len(nodes.nodes[0].streams[0].creates()) == 4


async def test_a_stream_that_is_refused_for_good_ends_new_watches_only(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        failure = unavailable("n1:1", "refused")
        failure.error = refused(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED, "too many streams")
        nodes.nodes[0].silent = True
        other = asyncio.create_task(nodes.watch("k")._begin(5))
        await until_async(lambda: len(nodes.nodes[0].streams[0].creates()) == 2)
        nodes.nodes[0].stream.end(failure)
        with pytest.raises(ResourceExhaustedError, match="too many streams"):
            await other
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]


async def test_a_node_of_another_cluster_ends_the_watches(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        nodes.cluster_id = 0xBAD
        nodes.write((b"k", b""))
        with pytest.raises(WrongClusterError, match="check the addresses"):
            await watch.next()


async def test_a_watch_continues_elsewhere_if_its_node_now_belongs_to_another_cluster(
    nodes: FakeWatches,
) -> None:
    async with nodes.watch("k") as watch:
        nodes.nodes[0].stranger = True
        nodes.write((b"k", b""))
        assert await take(watch, 1) == [(2, "k")]
        assert nodes.serving is nodes.nodes[1]


# ---- random faults


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_every_watch_gets_the_true_history_over_many_breaks(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(inbox, "BYTES_MAX", 8 * inbox.EVENT_BYTES)
    monkeypatch.setattr(watch_stream, "DECODE_EVENTS", 3)
    monkeypatch.setattr(watch_stream, "backoff_s", lambda attempt: 0)
    nodes = FakeWatches(portion=3)
    got: dict[int, list[WatchEvent]] = {}
    starts: dict[int, int] = {}
    watches: dict[int, AsyncWatch] = {}
    readers = []

    async def read(number: int, watch: AsyncWatch) -> None:
        slow = rng.random() < 0.4
        async for event in watch:
            got[number].append(event)
            for _ in range(rng.randrange(8) if slow else 0):
                await asyncio.sleep(0)

    async def begin(number: int) -> None:
        past = rng.random() < 0.5 and nodes.revision > 1
        start = rng.randrange(1, nodes.revision + 3) if past else None
        watch = nodes.watch(prefix=f"k{rng.randrange(3)}" if rng.random() < 0.7 else "", start_revision=start)
        await watch._begin()
        starts[number] = start or watch._inbox.request.start_revision or watch.revision + 1
        got[number] = []
        watches[number] = watch
        readers.append(asyncio.create_task(read(number, watch)))

    for step in range(100):
        for _ in range(rng.randrange(4)):
            keys = [f"k{rng.randrange(3)}/{part}".encode() for part in range(rng.randrange(1, 7))]
            nodes.write(*[(key, None if rng.random() < 0.2 else b"v") for key in keys])
        if step % 10 == 0:
            await begin(step)
        node = rng.choice(nodes.nodes)
        node.lagging = rng.random() < 0.3
        if not node.lagging or rng.random() < 0.3:
            node.apply(rng.randrange(node.applied, nodes.revision + 1) if node.lagging else nodes.revision)
        if nodes.serving is not None and rng.random() < 0.25:
            stream = nodes.serving.stream
            stream.progress() if rng.random() < 0.4 else stream.break_off(rng.randrange(stream.waiting + 1))
        for _ in range(rng.randrange(20)):
            await asyncio.sleep(0)
    for node in nodes.nodes:
        node.lagging = False
        node.apply(nodes.revision)

    def expected(number: int) -> list[tuple[int, bytes, int]]:

        request = watches[number]._inbox.request
        return [
            (event.kv.mod_revision, event.kv.key, event.kind)
            for event in nodes.history
            if event.kv.mod_revision >= starts[number] and wanted(request, event)
        ]

    truth = {number: expected(number) for number in got}
    await until_async(lambda: all(len(got[number]) >= len(truth[number]) for number in got))
    for _ in range(50):
        await asyncio.sleep(0)
    for number, events in got.items():
        assert [(e.revision, e.key, int(e.kind == "delete")) for e in events] == truth[number]
    for watch in watches.values():
        await watch.close()
    await asyncio.gather(*readers)
    assert sum(len(node.streams) for node in nodes.nodes) > 5
    await nodes.close()
