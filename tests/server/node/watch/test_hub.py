from __future__ import annotations

import asyncio

import pytest

from raftstate.errors import (
    ClosedError,
    InvalidArgumentError,
    NoLeaderError,
    ResourceExhaustedError,
)
from raftstate.server.machine.types import KeyValue
from raftstate.server.node.service import WatchEnd, WatchEvent
from raftstate.server.node.watch.pending import WatchLimits
from tests.server.machine.rig import put
from tests.server.node.watch.rig import (
    SMALL,
    WatchRig,
    create,
    created,
    ends_of,
    events_of,
    parts_of,
    poll,
    spec,
)


async def test_a_watch_receives_its_changes_once_they_are_applied_and_no_others() -> None:
    rig = WatchRig()
    rig.put(b"a", b"before")
    stream = rig.open()
    await create(stream, spec(7, b"a"))
    assert parts_of(poll(stream)) == {
        "revision": 2,
        "applied_index": rig.machine.applied_index,
        "created": [(7, 3)],
    }
    rig.put(b"a", b"1")
    rig.put(b"b", b"2")
    rig.delete(b"a")
    assert poll(stream) is None, "the hub must not read changes in the turn that applies them"
    rig.clock.turn()
    put_and_delete = [
        WatchEvent(False, KeyValue(b"a", b"1", 2, 3, 2)),
        WatchEvent(True, KeyValue(b"a", b"", 0, 5, 0)),
    ]
    assert parts_of(poll(stream)) == {
        "revision": 5,
        "applied_index": rig.machine.applied_index,
        "events": [((7,), put_and_delete)],
    }
    rig.settle()
    assert poll(stream) is None


async def test_changes_of_one_turn_or_shortly_after_it_are_read_in_one_pass() -> None:
    rig = WatchRig(hands_out_changes=False)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.settle()
    reads = rig.reads
    for _ in range(10):
        rig.put(b"k")
    rig.clock.turn()
    assert rig.reads == reads + 1
    for _ in range(10):
        rig.put(b"k")
        rig.clock.turn()
    assert rig.reads == reads + 1, "the next pass must wait for 2 ms"
    rig.clock.advance(0.002)
    assert rig.reads == reads + 2
    assert len(events_of(poll(stream))[1]) == 20


async def test_watches_get_through_a_bulk_of_changes_without_a_pause() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.settle()
    for _ in range(7):
        rig.write(*(put(serial, b"bulk", b"") for serial in range(1, 513)))
    rig.put(b"k")
    for _ in range(4):  # a follower that catches up applies two full batches in each turn
        rig.clock.turn()
    assert len(events_of(poll(stream))[1]) == 1


async def test_nothing_is_read_while_there_are_no_watches() -> None:
    rig = WatchRig()
    rig.put(b"k")
    rig.clock.advance(1)
    assert rig.reads == 0


async def test_watches_of_the_same_keys_share_their_events() -> None:
    rig = WatchRig()
    first, second = rig.open(), rig.open()
    await created(first, spec(1, b"a/", prefix=True), spec(2, b"a/", prefix=True), spec(3, b"a/x"))
    await created(second, spec(1, b"a/", prefix=True))
    rig.put(b"a/x")
    rig.put(b"a/y")
    rig.settle()
    news, other = poll(first), poll(second)
    assert news is not None
    assert other is not None
    assert {ids: len(events) for ids, events in news.events} == {(1, 2): 2, (3,): 1}
    everywhere = [event for _, events in [*news.events, *other.events] for event in events]
    assert len({id(event) for event in everywhere}) == 2, "the streams must share the events in memory"


async def test_a_new_watch_does_not_get_the_events_that_wait_for_an_older_watch_of_the_same_key() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.put(b"k", b"1")
    rig.settle()
    await create(stream, spec(2, b"k"))
    rig.put(b"k", b"2")
    rig.settle()
    news = poll(stream)
    assert news is not None
    assert news.created == [(2, 3)]
    assert events_of(news) == {1: [(2, b"k", b"1"), (3, b"k", b"2")], 2: [(3, b"k", b"2")]}
    rig.put(b"k", b"3")
    rig.settle()
    news = poll(stream)
    assert news is not None
    assert [ids for ids, _ in news.events] == [(1, 2)], "both watches must be one group now"


async def test_a_watch_can_leave_out_puts_or_deletions() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(
        stream,
        spec(1, b"k", no_put=True),
        spec(2, b"k", no_delete=True),
        spec(3, b"k", no_put=True, no_delete=True),
    )
    rig.put(b"k")
    rig.delete(b"k")
    rig.settle()
    assert events_of(poll(stream)) == {1: [(3, b"k", None)], 2: [(2, b"k", b"v")]}


async def test_the_previous_pair_comes_with_the_event_if_wanted_unless_it_is_compacted() -> None:
    rig = WatchRig()
    rig.put(b"k", b"1")
    rig.put(b"k", b"2")
    rig.delete(b"k")
    rig.put(b"k", b"3")
    rig.compact(3)
    stream = rig.open()
    await create(stream, spec(1, b"k", start=3, prev_kv=True))
    rig.settle()
    news = poll(stream)
    assert news is not None
    [(_, events)] = news.events
    assert [(event.kv.mod_revision, event.prev_kv) for event in events] == [
        (3, None),
        (4, KeyValue(b"k", b"2", 2, 3, 2)),
        (5, None),
    ]


async def test_the_events_of_one_revision_come_in_its_order() -> None:
    rig = WatchRig()
    rig.write(*(put(n, b"k%d" % n) for n in range(1, 10)))
    stream = rig.open()
    await created(stream, spec(1, b"k", prefix=True))
    rig.delete(b"k", b"l")
    rig.settle()
    assert events_of(poll(stream)) == {1: [(11, b"k%d" % n, None) for n in range(1, 10)]}


# -- where a watch begins


async def test_a_watch_without_a_revision_begins_after_the_confirmed_state() -> None:
    rig = WatchRig()
    stream = rig.open()
    rig.on_confirm = lambda: [rig.put(b"k", b"arrived meanwhile"), None][1]
    await create(stream, spec(1, b"k"))
    assert rig.confirmed == [1.5]
    rig.put(b"k", b"after")
    rig.settle()
    news = poll(stream)
    assert news is not None
    assert news.created == [(1, 3)]
    assert events_of(news) == {1: [(3, b"k", b"after")]}


async def test_a_watch_whose_beginning_can_t_be_confirmed_ends_with_the_reason() -> None:
    rig = WatchRig()
    stream = rig.open()
    rig.confirm_failure = NoLeaderError("nobody leads")
    await create(stream, spec(1, b"k"))
    assert parts_of(poll(stream))["ended"] == [WatchEnd(1, rig.confirm_failure)]
    rig.confirm_failure = asyncio.CancelledError()
    with pytest.raises(asyncio.CancelledError):
        await create(stream, spec(1, b"k"))
    assert poll(stream) is None
    assert rig.hub.watch_count == 0


async def test_a_watch_from_a_past_revision_gets_the_missed_changes_and_then_new_ones() -> None:
    rig = WatchRig()
    for n in range(2, 8):
        rig.put(b"k", b"%d" % n)
    stream = rig.open()
    await create(stream, spec(1, b"k", start=4))
    assert rig.confirmed == []
    rig.put(b"k", b"8")
    rig.settle()
    news = poll(stream)
    assert news is not None
    assert news.created == [(1, 4)]
    assert events_of(news) == {1: [(n, b"k", b"%d" % n) for n in range(4, 9)]}
    rig.put(b"k", b"9")
    rig.settle()
    assert events_of(poll(stream)) == {1: [(9, b"k", b"9")]}


async def test_a_watch_from_a_future_revision_waits_for_it() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k", start=4, progress_notify=True), spec(2, b"k", progress_notify=True))
    rig.put(b"k", b"2")
    rig.settle()
    assert events_of(poll(stream)) == {2: [(2, b"k", b"2")]}
    rig.clock.advance(6)
    news = poll(stream)
    assert news is not None
    assert news.progress == [2]
    for value in (b"3", b"4", b"5"):
        rig.put(b"k", value)
    rig.settle()
    got = events_of(poll(stream))
    assert got[1] == [(4, b"k", b"4"), (5, b"k", b"5")]
    assert [revision for revision, _, _ in got[2]] == [3, 4, 5]


@pytest.mark.parametrize("start", [1, 2])
async def test_a_watch_from_the_first_revision_gets_all_changes(start: int) -> None:
    rig = WatchRig()
    rig.put(b"k")
    stream = rig.open()
    await create(stream, spec(1, b"k", start=start))
    rig.settle()
    assert events_of(poll(stream)) == {1: [(2, b"k", b"v")]}


async def test_a_watch_from_a_compacted_revision_ends_and_names_the_first_valid_revision() -> None:
    rig = WatchRig()
    for _ in range(6):
        rig.put(b"k")
    rig.compact(5)
    rig.sweep()
    stream = rig.open()
    await create(stream, spec(1, b"k", start=4))
    await create(stream, spec(2, b"k", start=5))
    rig.settle()
    news = poll(stream)
    assert news is not None
    assert news.created == [(2, 5)]
    assert ends_of(news) == [(1, "OutOfRangeError", 5)]
    assert "4" in str(news.ended[0].error)
    assert [revision for revision, _, _ in events_of(news)[2]] == [5, 6, 7]


# -- ends


async def test_a_cancelled_watch_gets_its_end_and_nothing_else() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"k"))
    rig.put(b"k")
    rig.settle()
    stream.cancel(1)
    stream.cancel(99)
    news = poll(stream)
    assert events_of(news) == {2: [(2, b"k", b"v")]}
    assert ends_of(news) == [(1, "NoneType", 0)]
    stream.cancel(1)
    stream.cancel(2)
    rig.put(b"k")
    rig.settle()
    assert ends_of(poll(stream)) == [(2, "NoneType", 0)]
    assert rig.hub.watch_count == 0


async def test_a_watch_that_is_cancelled_while_its_beginning_is_confirmed_never_begins() -> None:
    rig = WatchRig()
    stream = rig.open()
    rig.on_confirm = lambda: stream.cancel(1)
    await create(stream, spec(1, b"k"))
    rig.put(b"k")
    rig.settle()
    news = poll(stream)
    assert (events_of(news), ends_of(news)) == ({}, [(1, "NoneType", 0)])
    assert not parts_of(news).get("created")


async def test_the_id_of_a_cancelled_watch_is_free_again_once_its_end_was_read() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    with pytest.raises(InvalidArgumentError, match="watch 1") as caught:
        await create(stream, spec(1, b"other"))
    assert caught.value.field == "watch_id"
    stream.cancel(1)
    with pytest.raises(InvalidArgumentError):
        await create(stream, spec(1, b"other"))
    poll(stream)
    await created(stream, spec(1, b"other"))
    rig.put(b"other")
    rig.settle()
    assert events_of(poll(stream)) == {1: [(2, b"other", b"v")]}


async def test_the_limit_of_watches_is_enforced() -> None:
    rig = WatchRig(WatchLimits(watches=2))
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"k"))
    with pytest.raises(ResourceExhaustedError, match="2 watches"):
        await create(stream, spec(3, b"k"))
    stream.cancel(1)
    with pytest.raises(ResourceExhaustedError):
        await create(stream, spec(3, b"k"))
    poll(stream)
    await created(stream, spec(3, b"k"))
    stream.close()
    stream.close()
    assert (rig.hub.watch_count, len(rig.hub._streams)) == (0, 0)
    await created(rig.open(), spec(1, b"k"), spec(2, b"k"))


async def test_a_stop_of_the_node_wakes_the_waiting_readers() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    waiting = asyncio.ensure_future(stream.next())
    await asyncio.sleep(0)
    rig.hub.close()
    with pytest.raises(ClosedError):
        await waiting
    with pytest.raises(ClosedError):
        await create(stream, spec(2, b"k"))
    with pytest.raises(ClosedError):
        rig.open()
    rig.put(b"k")
    rig.settle()


async def test_a_waiting_reader_is_woken_by_news() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    waiting = asyncio.ensure_future(stream.next())
    await asyncio.sleep(0)
    rig.put(b"k")
    rig.settle()
    assert events_of(await waiting) == {1: [(2, b"k", b"v")]}


# -- progress


async def test_a_progress_note_comes_after_5_s_without_an_event_and_only_if_wanted() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k", progress_notify=True), spec(2, b"k"))
    rig.clock.advance(3)
    rig.put(b"k")
    rig.clock.advance(0.1)
    poll(stream)
    rig.put(b"other")
    rig.clock.advance(4.5)
    assert poll(stream) is None
    rig.clock.advance(1)
    assert parts_of(poll(stream)) == {
        "revision": 3,
        "applied_index": rig.machine.applied_index,
        "progress": [1],
    }
    rig.clock.advance(4.5)
    assert poll(stream) is None
    rig.clock.advance(1)
    assert poll(stream) is not None


async def test_progress_on_request_names_only_the_watches_that_are_up_to_date() -> None:
    rig = WatchRig(SMALL)
    for _ in range(30):
        rig.put(b"a")
    stream = rig.open()
    await created(stream, spec(1, b"b"), spec(2, b"a", start=2), spec(3, b"b", start=100))
    stream.request_progress()
    news = poll(stream)
    assert news is not None
    assert (news.progress, news.revision) == ([1], 31)
    rig.settle()
    got = events_of(poll(stream))
    while True:
        rig.settle()
        news = poll(stream)
        if news is None:
            break
        got[2] += events_of(news)[2]
    stream.request_progress()
    news = poll(stream)
    assert news is not None
    assert sorted(news.progress) == [1, 2]
    assert [revision for revision, _, _ in got[2]] == list(range(2, 32))


async def test_progress_does_not_cover_changes_that_are_applied_but_not_read_yet() -> None:
    rig = WatchRig()
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.put(b"k")
    stream.request_progress()
    news = poll(stream)
    assert news is not None
    assert (news.revision, news.progress, news.events) == (1, [1], [])
    rig.settle()
    assert events_of(poll(stream)) == {1: [(2, b"k", b"v")]}


# -- watches that begin later


async def test_watches_that_begin_later_do_not_slow_down_those_that_have_begun() -> None:
    rig = WatchRig()
    future, stream = rig.open(), rig.open()
    for watch_id in range(1, 3_001):
        await create(future, spec(watch_id, b"hot", start=1_000_000 + watch_id))
    await created(stream, spec(1, b"last"))
    rig.write(*[put(serial, b"hot") for serial in range(1, 250)], put(250, b"last"))
    rig.clock.turn()
    assert events_of(poll(stream)) == {1: [(251, b"last", b"v")]}


async def test_watches_of_future_revisions_begin_exactly_there() -> None:
    rig = WatchRig()
    stream = rig.open()
    starts = {1: 5, 2: 9, 3: 6, 4: 9, 5: 40, 6: 7}
    for watch_id, start in starts.items():
        await create(stream, spec(watch_id, b"k", start=start))
    stream.cancel(6)
    for _ in range(20):
        rig.put(b"k")
    rig.settle()
    got = {watch_id: [at for at, _, _ in events] for watch_id, events in events_of(poll(stream)).items()}
    assert got == {watch_id: list(range(starts[watch_id], 22)) for watch_id in (1, 2, 3, 4)}


async def test_history_is_not_swept_before_a_watch_of_a_future_revision_has_read_its_beginning() -> None:
    rig = WatchRig()
    await create(rig.open(), spec(1, b"k", start=5))
    for _ in range(10):
        rig.put(b"k")
    assert not rig.hub.groups.needs_before(5)
    assert rig.hub.groups.needs_before(6)
    rig.settle()
    assert not rig.hub.groups.needs_before(6)
