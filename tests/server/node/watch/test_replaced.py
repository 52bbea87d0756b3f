"""When a node's state is replaced by a later one, its watches continue without a gap or end as compacted."""

from __future__ import annotations

import copy

import pytest

from raftstate.server.machine.types import CompactTo
from tests.server.machine.rig import Rig, put
from tests.server.node.watch.rig import (
    SMALL,
    WatchRig,
    create,
    created,
    drain,
    ends_of,
    events_of,
    poll,
    spec,
)

pytestmark = pytest.mark.case(72)


def later_state(rig: WatchRig, changes: int, *, compacted: int = 0) -> Rig:
    """Return the state of another node that is `changes` changes ahead and has swept its compacted
    history."""
    other = copy.deepcopy(rig.machine_rig)
    for _ in range(changes):
        other.write(put(1, b"k", b"%d" % (other.machine.revision + 1)))
    if compacted:
        other.run(CompactTo(compacted))
        while other.machine.sweep_pending:
            with other.tables.write() as tables:
                other.machine.sweep(tables, 1_000)
    return other


def replace(rig: WatchRig, other: Rig) -> None:
    rig.machine_rig, rig.machine = other, other.machine
    rig.hub.state_replaced()


def values(first: int, last: int) -> list[tuple[int, bytes, bytes | None]]:
    return [(n, b"k", b"%d" % n) for n in range(first, last + 1)]


async def test_an_up_to_date_watch_gets_all_changes_that_the_new_state_adds() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.put(b"k", b"2")
    rig.settle()
    replace(rig, later_state(rig, 30))
    assert drain(rig, stream) == {1: values(2, 32)}
    rig.put(b"k", b"33")
    rig.clock.advance(0.002)
    assert drain(rig, stream) == {1: values(33, 33)}


async def test_a_watch_continues_if_the_new_state_is_compacted_only_up_to_its_position() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    for n in range(2, 6):
        rig.put(b"k", b"%d" % n)
    rig.settle()
    replace(rig, later_state(rig, 10, compacted=6))
    assert drain(rig, stream) == {1: values(2, 15)}


async def test_a_watch_ends_as_compacted_if_the_new_state_lacks_changes_that_it_has_not_received() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    await create(stream, spec(2, b"k", start=9))
    rig.put(b"k", b"2")
    rig.settle()
    poll(stream)
    replace(rig, later_state(rig, 10, compacted=7))
    news = poll(stream)
    assert ends_of(news) == [(1, "OutOfRangeError", 7)]
    assert events_of(news) == {}
    # Watch 2 wants none of the compacted changes, so it continues.
    assert drain(rig, stream) == {2: values(9, 12)}


async def test_a_watch_ends_if_changes_that_were_applied_but_not_read_are_compacted() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.settle()
    for n in range(2, 5):
        rig.put(b"k", b"%d" % n)  # the hub has not read these changes yet
    replace(rig, later_state(rig, 5, compacted=8))
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {}
    assert ends_of(news) == [(1, "OutOfRangeError", 8)]


async def test_watches_that_are_behind_continue_from_their_position_or_end_if_it_is_compacted() -> None:
    rig = WatchRig(SMALL)
    near, far = rig.open(), rig.open()
    for n in range(2, 40):
        rig.put(b"k", b"%d" % n)
    await created(far, spec(1, b"k", start=5))
    await created(near, spec(1, b"k", start=30))
    replace(rig, later_state(rig, 10, compacted=20))
    assert drain(rig, near) == {1: values(30, 49)}
    rig.settle()
    assert ends_of(poll(far)) == [(1, "OutOfRangeError", 20)]


async def test_the_result_of_a_scan_of_the_old_state_is_still_used() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    for n in range(2, 40):
        rig.put(b"k", b"%d" % n)
    await created(stream, spec(1, b"k", start=3))
    while not rig.jobs:
        rig.clock.advance(0.002)
    job, done = rig.jobs.popleft()
    result = job()
    replace(rig, later_state(rig, 3))
    done(result)
    assert drain(rig, stream) == {1: values(3, 42)}


async def test_a_scan_of_the_old_state_does_not_carry_a_watch_over_compacted_changes() -> None:
    rig = WatchRig(SMALL)
    stream = rig.open()
    for n in range(2, 40):
        rig.put(b"k", b"%d" % n)
    await created(stream, spec(1, b"k", start=3))
    while not rig.jobs:
        rig.clock.advance(0.002)
    job, done = rig.jobs.popleft()
    result = job()
    replace(rig, later_state(rig, 20, compacted=50))
    done(result)
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {}
    assert ends_of(news) == [(1, "OutOfRangeError", 50)]
