"""A watch gives what was asked for, each event once and in order, until it ends."""

from __future__ import annotations

import asyncio
import gc
import random

import pytest

import raftstate
from raftstate.client.watch import inbox
from raftstate.client.watch.inbox import WatchEvent
from raftstate.errors import (
    ClosedError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    NoLeaderError,
)
from raftstate.pb.v1 import common_pb2, watch_pb2
from tests.client.fake_watch import FakeWatches, put, refused, take
from tests.support.waiting import until_async

# ---- events


async def test_another_watch_can_continue_a_closed_one_without_a_gap(store):
    async with store.watch(prefix="k") as watch:
        for number in range(6):
            await store.put(f"k{number}", b"")
        await until_async(lambda: len(watch._inbox.events) == 6)
        taken = await take(watch, 2)
    assert watch.revision == taken[-1][0]
    again = store.watch(prefix="k", start_revision=watch.revision + 1)
    assert [key for _, key in taken + await take(again, 4)] == [f"k{number}" for number in range(6)]


async def test_a_new_watch_gets_the_changes_after_its_creation(store):
    await store.put(b"a", b"0")
    async with store.watch("a") as watch:
        assert watch.revision == 2
        await store.put(b"a", b"1")
        await store.put(b"b", b"1")
        await store.delete(b"a")
        assert await watch.next() == WatchEvent("put", raftstate.KeyValue(b"a", b"1", 2, 3, 2))
        event = await watch.next()
        assert (event.kind, event.key, event.revision) == ("delete", b"a", 5)


async def test_a_watch_of_the_past_begins_there_even_if_it_is_not_entered(node, store):
    for number in range(3):
        await store.put(f"k{number}", b"")
    got = []
    async for event in store.watch(prefix="k", start_revision=3):
        got.append(event.revision)
        if len(got) == 2:
            break
    assert got == [3, 4]
    gc.collect()
    await until_async(lambda: node.watch_streams[0].cancels == [1])


async def test_many_watches_share_a_stream_and_each_event_is_decoded_once(nodes: FakeWatches) -> None:
    watches = [nodes.watch(prefix="k") for _ in range(50)]
    for watch in watches:
        await watch._begin(5)
    stream = nodes.nodes[0].stream
    assert sum(len(node.streams) for node in nodes.nodes) == 1
    assert stream is not None
    ids = [create.watch_id for create in stream.creates()]
    assert len(set(ids)) == 50

    stream.say(events=[watch_pb2.WatchEvents(watch_ids=ids, events=[put(b"k1", 2)])])
    events = [await watch.next(5) for watch in watches]
    assert all(event is events[0] for event in events)


async def test_the_request_has_the_arguments_of_the_watch(nodes: FakeWatches) -> None:
    async with (
        nodes.watch("a", prev_kv=True, kinds="delete"),
        nodes.watch("a", range_end="c", start_revision=9, kinds="put"),
        nodes.watch(prefix="p/"),
        nodes.watch(),
        nodes.watch("a", range_end=b"\0"),
    ):
        creates = nodes.nodes[0].streams[0].creates()
    assert [(each.key, each.range_end, each.start_revision) for each in creates] == [
        (b"a", b"", 0),
        (b"a", b"c", 9),
        (b"p/", b"p0", 0),
        (b"\0", b"\0", 0),
        (b"a", b"\0", 0),
    ]
    assert [(each.prev_kv, each.no_put, each.no_delete) for each in creates[:3]] == [
        (True, True, False),
        (False, False, True),
        (False, False, False),
    ]
    assert all(each.progress_notify for each in creates)


async def test_a_progress_note_counts_once_the_events_before_it_were_handed_out(nodes: FakeWatches) -> None:
    async with nodes.watch("a") as watch:
        nodes.write((b"b", b""))
        nodes.write((b"a", b""))
        nodes.write((b"b", b""))
        assert nodes.serving is not None
        nodes.serving.stream.progress()
        await until_async(lambda: watch._inbox.revision == 5)
        assert watch.revision == 2
        await watch.next()
        assert watch.revision == 4


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"key": ""}, "key"),
        ({"key": 5}, "key"),
        ({"key": "x" * 2049}, "key"),
        ({"key": "b", "range_end": "a"}, "range_end"),
        ({"key": "b", "range_end": "b"}, "range_end"),
        ({"key": "b", "prefix": "b"}, "prefix"),
        ({"range_end": "b", "prefix": "b"}, "prefix"),
        ({"key": "b", "start_revision": 0}, "start_revision"),
        ({"key": "b", "start_revision": -1}, "start_revision"),
        ({"key": "b", "start_revision": "1"}, "start_revision"),
        ({"key": "b", "start_revision": 1 << 64}, "start_revision"),
        ({"key": "b", "kinds": "puts"}, "kinds"),
        ({"key": "b", "kinds": ["put"]}, "kinds"),
        ({"key": "b", "prev_kv": "yes"}, "prev_kv"),
    ],
)
async def test_bad_arguments_are_refused_before_anything_is_sent(
    nodes: FakeWatches, options: dict[str, object], field: str
) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        nodes.watch(**options)  # type: ignore[arg-type]
    assert caught.value.field == field
    assert nodes.watcher is None


# ---- waiting and closing


async def test_entering_a_watch_without_any_node_says_what_was_tried(nodes: FakeWatches) -> None:
    for node in nodes.nodes:
        node.down = True
    with pytest.raises(NoLeaderError, match=r"tried n1:1 \(the node went away\), n2:1") as caught:
        async with nodes.watch("k", timeout_s=0.2):
            pass
    assert caught.value.definite


async def test_entering_a_watch_at_a_silent_node_names_the_node(nodes: FakeWatches) -> None:
    async with nodes.watch("other"):
        nodes.nodes[0].silent = True
        with pytest.raises(DeadlineError, match=r"n1:1 did not create the watch within 0\.05 s"):
            async with nodes.watch("k", timeout_s=0.05):
                pass
        await until_async(lambda: len(nodes.watcher._inboxes) == 1)


async def test_next_has_a_deadline_and_loses_no_event_by_it_or_by_a_cancellation(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        with pytest.raises(DeadlineError, match=r"no event came within 0\.01 s; the watch is served by n1:1"):
            await watch.next(0.01)
        for _ in range(20):
            waiting = asyncio.create_task(watch.next())
            await asyncio.sleep(0)
            nodes.write((b"k", b""))
            for _ in range(random.Random(nodes.revision).randrange(6)):
                await asyncio.sleep(0)
            if not waiting.cancel():
                assert (await waiting).revision == nodes.revision
                continue
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert (await watch.next()).revision == nodes.revision
        with pytest.raises(InvalidArgumentError):
            await watch.next(0)


async def test_closing_a_watch_ends_its_iteration_and_the_watch_at_the_node(node, store):
    watch = store.watch("k")
    await watch._begin()

    got = []

    async def iterate() -> None:
        async for event in watch:
            got.append(event)  # noqa: PERF401 - the test reads the list meanwhile

    waiting = asyncio.create_task(iterate())
    await store.put(b"k", b"")
    await until_async(lambda: got)
    await watch.close()
    await watch.close()
    await waiting
    assert len(got) == 1
    with pytest.raises(ClosedError, match="the watch was closed"):
        await watch.next()
    await until_async(lambda: node.watch_streams[0].cancels == [1])


@pytest.mark.gate
async def test_a_new_watch_does_not_wait_for_the_cancellation_of_many_closed_ones(
    nodes: FakeWatches,
) -> None:
    kept = nodes.watch("k")
    await kept._begin(5)
    closed = [nodes.watch(f"k{number}") for number in range(1_000)]
    await asyncio.gather(*(watch._begin() for watch in closed))
    nodes.write((b"k", b""))
    assert await take(kept, 1) == [(2, "k")]
    node = nodes.nodes[0]
    node.refusals.append(refused(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED, "it still counts the old ones"))
    for watch in closed:
        await watch.close()
    async with nodes.watch("new") as new:
        nodes.write((b"k", b""), (b"new", b""))
        assert await take(kept, 1) == [(3, "k")]
        assert await take(new, 1) == [(3, "new")]
    before, after = node.streams
    assert before.cancelled
    assert len(before.cancels()) < 10
    assert len(after.creates()) == 3


async def test_closing_the_client_ends_the_iteration_with_its_error(nodes: FakeWatches) -> None:
    watch = nodes.watch("k")
    waiting = asyncio.create_task(anext(watch))
    await until_async(lambda: nodes.serving is not None and nodes.serving.stream.watches)
    await nodes.close()
    with pytest.raises(ClosedError, match="client was closed"):
        await waiting
    with pytest.raises(ClosedError):
        await anext(nodes.watch("k"))
    assert nodes.nodes[0].streams[0].cancelled


async def test_a_watch_that_was_begun_before_a_fork_is_refused(nodes: FakeWatches) -> None:
    async with nodes.watch("k") as watch:
        before, nodes.watcher = nodes.watcher, None  # a client starts again like this in a forked child
        with pytest.raises(FailedPreconditionError, match="before a fork; begin another here"):
            await watch.next()
        nodes.watcher = before


async def test_several_tasks_share_the_events_of_a_watch(store):
    async with store.watch("k") as watch:
        waiting = [asyncio.create_task(watch.next()) for _ in range(5)]
        await asyncio.sleep(0)
        for _ in range(5):
            await store.put(b"k", b"")
        assert sorted([(await each).revision for each in waiting]) == [2, 3, 4, 5, 6]


async def test_a_watch_ends_when_the_task_of_its_client_is_cancelled_from_outside(nodes: FakeWatches) -> None:
    watch = nodes.watch("k")
    await watch._begin(5)
    assert nodes.watcher._task is not None
    nodes.watcher._task.cancel()
    with pytest.raises(ClosedError, match="cancelled from outside"):
        await watch.next(5)
    async with asyncio.timeout(5), nodes.watch("k"):
        pass


# ---- slow consumers


async def test_an_unread_watch_is_parked_and_continues_where_it_was(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "BYTES_MAX", 16 * inbox.EVENT_BYTES)
    async with nodes.watch("slow") as slow, nodes.watch("fast") as fast:
        for number in range(100):
            nodes.write((b"slow", b"1"), (b"slow", b"2"), (b"fast", b""))
            assert (await fast.next(5)).revision == number + 2
        await until_async(lambda: slow._inbox.parked)
        assert len(slow._inbox.events) == 16
        stream = nodes.nodes[0].streams[0]
        await until_async(lambda: len(stream.watches) == 1)
        got = [await slow.next(5) for _ in range(200)]
        assert [event.revision for event in got] == [2 + number // 2 for number in range(200)]
        assert {event.value for event in got[::2]} == {b"1"}
        assert len(nodes.nodes[0].streams) == 1


async def test_a_parked_watch_is_created_again_before_its_last_event_is_taken(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "BYTES_MAX", 16 * (inbox.EVENT_BYTES + 1))
    async with nodes.watch("k") as watch:
        for number in range(20):
            nodes.write((b"k", b""))
            await until_async(
                lambda number=number: watch._inbox.parked or len(watch._inbox.events) == number + 1
            )
        assert watch._inbox.parked
        await take(watch, 11)
        assert watch._inbox.parked
        await take(watch, 1)
        await until_async(lambda: len(nodes.nodes[0].streams[0].creates()) == 2)
        assert watch._inbox.events
        assert await take(watch, 8) == [(revision, "k") for revision in range(14, 22)]


async def test_a_parked_watch_survives_a_break_and_is_not_created_before_it_is_read(
    nodes: FakeWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "BYTES_MAX", 4 * inbox.EVENT_BYTES)
    async with nodes.watch("slow") as slow, nodes.watch("fast") as fast:
        for _ in range(10):
            nodes.write((b"slow", b""))
        await until_async(lambda: slow._inbox.parked)
        nodes.nodes[0].stream.break_off()
        nodes.write((b"fast", b""))
        await fast.next(5)
        assert [create.key for create in nodes.nodes[1].streams[0].creates()] == [b"fast"]
        assert await take(slow, 10) == [(revision, "slow") for revision in range(2, 12)]


async def test_reading_a_long_history_lets_other_tasks_run(nodes: FakeWatches) -> None:
    for _ in range(3_000):
        nodes.write((b"k", b""))
    async with nodes.watch("k", start_revision=1) as watch:
        assert await take(watch, 3_000) == [(revision, "k") for revision in range(2, 3_002)]
        # One message had all 3,000 events. They were read in portions, so the watch was never parked.
        assert len(nodes.nodes[0].streams[0].creates()) == 1
