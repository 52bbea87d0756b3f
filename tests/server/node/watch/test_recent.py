"""Watches that are up to date get the changes that were just applied, without a view of the state."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from typing import Any

import pytest

from raftstate.errors import StorageError
from raftstate.server.machine.keyspace import NEW_CHANGES_BYTES_MAX
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import LongApply
from raftstate.server.node.files import applier
from raftstate.server.node.watch.hub import WatchHub
from raftstate.server.node.watch.stream import Watches
from tests.server.machine.rig import delete, erase, grant, op_delete, op_put, put, revoke, txn
from tests.server.node.files.rig import RebuildRig, Rig
from tests.server.node.watch.rig import (
    SMALL,
    ManualClock,
    WatchRig,
    created,
    drain,
    events_of,
    poll,
    spec,
)
from tests.support.waiting import until_async


async def watching(rig: WatchRig, **options: bool) -> Watches:
    """Return a stream that watches all keys. From then on, the rig counts its reads."""
    stream = rig.open()
    await created(stream, spec(1, b"\0", end=None, **options))
    rig.settle()
    rig.reads = 0
    return stream


async def test_each_kind_of_change_gives_the_same_news_without_a_read_as_with_one() -> None:
    news, reads = [], []
    for hands_out_changes in (True, False):
        rig = WatchRig(hands_out_changes=hands_out_changes)
        stream = await watching(rig, progress_notify=True)
        rig.write(grant(1, 9), put(2, b"a", b"1"), put(3, b"b", b"2"), put(4, b"c", b"3", lease=9))
        rig.write(txn(1, then=[op_put(b"d", b"4"), op_delete(b"a")]))
        rig.write(txn(1, then=[op_put(b"undone", b"5"), op_put(b"e", b"6", lease=404)]))
        rig.write(put(1, b"b2", b"7"), delete(2, b"b", b"c"), put(3, b"b", b"8"), revoke(4, 9))
        rig.compact(3)
        rig.settle()
        stream.request_progress()
        news.append(poll(stream))
        reads.append(rig.reads)
    assert news[0] == news[1]
    assert [key for _, key, _ in events_of(news[0])[1]] == b"a b c d a b2 b b2 b c".split()
    assert reads == [0, 1]


async def test_a_pass_takes_only_a_slice_of_the_recent_changes() -> None:
    rig = WatchRig(SMALL)
    stream = await watching(rig)
    rig.write(*(put(n, b"k%d" % n) for n in range(6)))
    slices = []
    for _ in range(2):
        rig.clock.turn()
        slices.append(len(events_of(poll(stream))[1]))
    assert (slices, rig.reads) == ([SMALL.on_loop.changes, 2], 0)


async def test_only_a_previous_value_is_read_from_the_state() -> None:
    rig = WatchRig()
    stream = await watching(rig, prev_kv=True)
    rig.put(b"k", b"1")
    rig.settle()
    assert rig.reads == 0
    rig.put(b"other")
    rig.put(b"k", b"2")
    rig.settle()
    [(_, events)] = poll(stream).events
    assert [event.prev_kv and event.prev_kv.value for event in events] == [None, None, b"1"]
    assert rig.reads == 1


@pytest.mark.case(188)
@pytest.mark.parametrize("in_one_batch", [True, False])
async def test_a_value_that_is_erased_before_the_pass_reaches_no_watch(in_one_batch: bool) -> None:
    rig = WatchRig()
    stream = await watching(rig)
    commands = [put(1, b"k", b"secret"), erase(2, b"k", keep_other_history=True), put(3, b"other")]
    for batch in [commands] if in_one_batch else [[each] for each in commands]:
        rig.write(*batch)
    rig.settle()
    assert [each[1:] for each in events_of(poll(stream))[1]] == [(b"k", None), (b"other", b"v")]


@pytest.mark.case(189)
@pytest.mark.parametrize("parts", [1, 3])
async def test_changes_that_are_too_large_to_keep_are_read_from_the_state(parts: int) -> None:
    rig = WatchRig()
    stream = await watching(rig)
    for _ in range(4):
        rig.put(b"k", b"v" * (NEW_CHANGES_BYTES_MAX // parts))
    assert (rig.machine.new_changes is None) == (parts == 1)
    assert [revision for revision, _, _ in drain(rig, stream).get(1, [])] == [2, 3, 4, 5]
    assert rig.reads > 0


@pytest.mark.case(187)
async def test_an_event_leaves_only_when_a_read_shows_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig, clock = Rig(tmp_path), ManualClock()
    hub = WatchHub(rig.state.read, clock, lambda job, done: done(job()), asyncio.sleep)
    rig.events.changed = lambda: hub.applied(rig.machine.new_changes)
    stream = Watches(hub)
    await created(stream, spec(1, b"k", start=2))
    apply, aborted = rig.machine.apply, []

    def apply_and_abort(*arguments: Any, **options: Any) -> None:
        aborted.append(apply(*arguments, **options))
        raise StorageError("out of memory", detail={"errno": errno.ENOMEM})

    def seen() -> tuple[list[int], int]:
        clock.advance(0.01)
        revisions = [revision for revision, _, _ in events_of(poll(stream)).get(1, [])]
        with rig.state.read() as tables:
            return revisions, Reader(tables).revision

    monkeypatch.setattr(applier, "FULL_RETRY_S", 0.001)
    try:
        with monkeypatch.context() as failing:
            failing.setattr(rig.machine, "apply", apply_and_abort)
            applying = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["k"], b"v"))))
            await until_async(lambda: len(aborted) >= 2)
            while_aborted = seen()
        await applying
        assert (while_aborted, seen()) == (([], 1), ([2], 2))
    finally:
        await rig.close()


async def test_a_watch_gets_each_change_once_through_a_second_attempt_and_a_repair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig, ahead, clock = RebuildRig(tmp_path / "a"), RebuildRig(tmp_path / "b"), ManualClock()
    hub = WatchHub(rig.state.read, clock, lambda job, done: done(job()), asyncio.sleep)
    rig.events.changed = lambda: hub.applied(rig.machine.new_changes)
    stream = Watches(hub)
    await created(stream, spec(1, b"k", start=2))
    apply, errors = rig.machine.apply, [LongApply]

    def abort_once(*arguments: Any, **options: Any) -> Any:
        results = apply(*arguments, **options)
        if errors:
            raise errors.pop()
        return results

    def revisions() -> list[int]:
        clock.advance(0.01)
        return [revision for revision, _, _ in events_of(poll(stream)).get(1, [])]

    monkeypatch.setattr(rig.machine, "apply", abort_once)
    try:
        await rig.put("k")
        assert revisions() == [2]
        for _ in range(3):
            await ahead.put("k")
        copy = ahead.copy(into=rig)
        rig.state.make_current(copy)
        switched: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        rig.applier.replace(lambda: rig.state.adopt(copy), switched.set_result, catch_up=lambda: None)
        assert await switched is None
        assert revisions() == [3, 4]
    finally:
        await rig.close()
        await ahead.close()
