"""What watches get when the state is damaged, can't be read, or is quarantined."""

from __future__ import annotations

import pytest

from raftstate.errors import (
    ClosedError,
    DataLossError,
    ResourceExhaustedError,
    StorageError,
)
from raftstate.server.machine.rows.layout import change_key
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import KeyValue
from raftstate.server.node.service import WatchEvent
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


async def test_a_damaged_change_ends_only_the_watches_that_would_pass_it() -> None:
    rig = WatchRig(hands_out_changes=False)
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"other"), spec(3, b"k", start=5))
    rig.put(b"k", b"2")
    rig.put(b"k", b"3")
    damage(rig, 3)
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {1: [(2, b"k", b"2")]}
    assert ends_of(news) == [(1, "DataLossError", 0), (2, "DataLossError", 0)]
    await created(stream, spec(1, b"k"))
    rig.put(b"k", b"4")
    rig.put(b"k", b"5")
    rig.settle()
    assert events_of(poll(stream)) == {1: [(4, b"k", b"4"), (5, b"k", b"5")], 3: [(5, b"k", b"5")]}
    await create(stream, spec(4, b"k", start=2))
    await create(stream, spec(5, b"k", start=4))
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {4: [(2, b"k", b"2")], 5: [(4, b"k", b"4"), (5, b"k", b"5")]}
    assert ends_of(news) == [(4, "DataLossError", 0)]


async def test_a_missing_change_counts_as_damage() -> None:
    rig = WatchRig(hands_out_changes=False)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    for revision in (2, 3, 4):
        rig.put(b"k")
        if revision != 3:
            rig.machine_rig.tables.delete(Table.CHANGES, change_key(revision, 0))
    await create(stream, spec(2, b"k", start=2))
    rig.settle()
    assert ends_of(poll(stream)) == [(1, "VanishedError", 0), (2, "VanishedError", 0)]
    await create(stream, spec(3, b"k", start=3))
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {3: [(3, b"k", b"v")]}
    assert ends_of(news) == [(3, "DataLossError", 0)], "the missing last change must be noticed, too"


async def test_damage_within_a_revision_ends_all_watches_that_it_may_concern() -> None:
    rig = WatchRig(hands_out_changes=False)
    rig.write(put(1, b"a"), put(2, b"b"))
    stream = rig.open()
    await created(stream, spec(1, b"a"), spec(2, b"a", start=5), spec(3, b"a", start=6))
    rig.delete(b"a", b"c")
    rig.put(b"a")
    rig.put(b"a")
    row = rig.machine_rig.tables.get(Table.CHANGES, change_key(4, 1))
    assert row is not None
    rig.machine_rig.tables.put(Table.CHANGES, change_key(4, 1), row[:-1] + b"?")
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {1: [(4, b"a", None)], 3: [(6, b"a", b"v")]}
    assert ends_of(news) == [(1, "DataLossError", 0), (2, "DataLossError", 0)], (
        "the damaged change may be the first one of revision 5"
    )


async def test_a_damaged_previous_pair_ends_only_the_watches_that_want_it() -> None:
    rig = WatchRig()
    rig.put(b"k", b"2")
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"k", prev_kv=True))
    rig.put(b"k", b"3")
    damage(rig, 2)
    rig.settle()
    news = poll(stream)
    assert events_of(news) == {1: [(3, b"k", b"3")]}
    assert ends_of(news) == [(2, "DataLossError", 0)]


async def test_a_watch_waits_while_no_reader_slot_is_free() -> None:
    rig = WatchRig(SMALL, hands_out_changes=False)
    for n in range(30):
        rig.put(b"k", b"%d" % n)
    stream = rig.open()
    await created(stream, spec(1, b"k"), spec(2, b"k", start=2))
    rig.put(b"k")
    rig.read_failure = ResourceExhaustedError("no slot")
    for _ in range(10):
        rig.clock.advance(0.1)
        if rig.jobs:
            rig.run_job()
    assert poll(stream) is None
    await create(stream, spec(3, b"k", start=2))
    assert ends_of(poll(stream)) == [(3, "ResourceExhaustedError", 0)]
    rig.read_failure = None
    rig.clock.advance(0.1)
    rig.settle()
    got = events_of(poll(stream))
    assert got[1] == [(32, b"k", b"v")]
    assert got[2][0] == (2, b"k", b"0")


async def test_a_state_that_can_t_be_read_ends_all_watches() -> None:
    rig = WatchRig(SMALL, hands_out_changes=False)
    stream = rig.open()
    await created(stream, spec(1, b"k"))
    rig.put(b"k")
    rig.read_failure = StorageError("the disk")
    rig.settle()
    assert ends_of(poll(stream)) == [(1, "StorageError", 0)]
    rig.read_failure = None
    for _ in range(30):
        rig.put(b"k")
    await created(stream, spec(2, b"k", start=2))
    rig.clock.advance(0.01)
    rig.read_failure = StorageError("the disk")
    rig.run_job()
    assert ends_of(poll(stream)) == [(2, "StorageError", 0)]


def damage(rig: WatchRig, revision: int) -> None:
    row_key = change_key(revision, 0)
    row = rig.machine_rig.tables.get(Table.CHANGES, row_key)
    assert row is not None
    rig.machine_rig.tables.put(Table.CHANGES, row_key, row[:-1] + bytes([row[-1] ^ 1]))


async def test_a_quarantined_state_closes_all_streams_and_no_new_one_opens_until_it_is_repaired() -> None:
    rig = WatchRig()
    rig.put(b"a", b"1")
    stream = rig.open()
    await created(stream, spec(1, b"a"))
    rig.put(b"a", b"wrong")
    rig.settle()
    rig.hub.withhold(DataLossError("it shows nothing"))
    with pytest.raises(ClosedError):
        await stream.next()
    with pytest.raises(ClosedError, match="it shows nothing"):
        rig.open()
    assert rig.hub.watch_count == 0
    rig.hub.show()
    stream = rig.open()
    await created(stream, spec(1, b"a"))
    rig.put(b"a", b"2")
    rig.settle()
    assert parts_of(poll(stream))["events"] == [((1,), [WatchEvent(False, KeyValue(b"a", b"2", 2, 4, 3))])]
