"""A node's service interface with real stores: what its reads wait for, and what they return."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from raftstate.errors import (
    ClosedError,
    DataLossError,
    DeadlineError,
    FailedPreconditionError,
    OutOfRangeError,
    StorageError,
)
from raftstate.pb.v1 import cluster_pb2
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine import counts
from raftstate.server.machine.reader import LeaseStatus, Sort, SortTarget
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Batch, EntryResult, Envelope, Member
from raftstate.server.node.files.applier import KEYS_ON_LOOP_MAX
from raftstate.server.node.reader import SHORT_RANGE_KEYS
from raftstate.server.node.service import ReadConsistency, WatchSpec
from raftstate.server.raft.types import ConfState, Entry
from raftstate.server.rpc.access import Gate
from raftstate.server.rpc.server import RpcServer
from tests.server.node.rig import Rig, puts, reader
from tests.support.waiting import until_async

MODES = list(ReadConsistency)


async def test_a_read_just_after_a_start_sees_all_entries_that_were_committed_before(
    tmp_path: Path,
) -> None:
    entries = []
    for index in range(1, 21):
        batch = CommandBatch()
        put = batch.commands.add(serial=1).put
        put.key, put.value = b"k", b"%d" % index + bytes(100_000)
        item = Batch(batch.SerializeToString())
        entries.append(Entry(index, 1, data=msgspec.msgpack.encode(Envelope(0, 0, [item]))))
    rig = Rig(tmp_path, entries)
    try:
        assert rig.driver.applied_index == 0
        async with reader(rig, ReadConsistency.LOCAL) as found:
            pair = await found.get(b"k")
            assert pair is not None
            assert pair.version == 20
    finally:
        await rig.close()


async def test_a_read_of_a_node_that_can_t_replay_its_log_is_refused_at_once_and_says_why(
    tmp_path: Path,
) -> None:
    entries = [Entry(index, 1, data=msgspec.msgpack.encode(Envelope(0, 0, []))) for index in range(1, 6)]
    rig = Rig(tmp_path, entries)
    try:
        rig.log.note_damage(3)
        with pytest.raises(
            DataLossError, match=r"applied 0 of the 5 entries .* entry 3 of its log is damaged"
        ):
            async with reader(rig, ReadConsistency.LOCAL, timeout_s=3600):
                pass
    finally:
        await rig.close()


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    rig = Rig(tmp_path)
    await until_async(lambda: rig.driver.applied.birth is not None)
    yield rig
    await rig.close()
    assert rig.halts == []


@pytest.mark.case(35)
@pytest.mark.parametrize("mode", MODES)
async def test_a_read_waits_until_the_index_that_it_names_is_applied(rig: Rig, mode: ReadConsistency) -> None:
    index = await rig.put(b"a", b"1")

    async def read() -> bytes | None:
        async with reader(rig, mode, index + 1) as state:
            assert state.applied_index > index
            pair = await state.get(b"a")
            return None if pair is None else pair.value

    reading = asyncio.ensure_future(read())
    await asyncio.sleep(0)
    assert not reading.done()
    await rig.put(b"a", b"2")
    assert await reading == b"2"


@pytest.mark.parametrize("mode", MODES)
async def test_a_read_of_an_index_that_is_not_applied_in_time_says_how_far_this_node_is(
    rig: Rig, mode: ReadConsistency
) -> None:
    index = await rig.put(b"a")
    with pytest.raises(DeadlineError, match=f"waited for log index {index + 9}.*has applied {index}"):
        async with reader(rig, mode, index + 9, timeout_s=0.03):
            pass


async def test_a_read_that_waits_when_the_node_stops_gets_an_error(rig: Rig) -> None:
    index = await rig.put(b"a")

    async def read() -> None:
        async with reader(rig, ReadConsistency.LOCAL, index + 9):
            pass

    reading = asyncio.ensure_future(read())
    await asyncio.sleep(0)
    rig.driver.stop()
    with pytest.raises(ClosedError):
        await reading


async def test_reads_use_a_recent_confirmation_and_report_the_age_of_the_state(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.put(b"a", b"1")

    async def age_us(mode: ReadConsistency) -> int | None:
        async with rig.node.reader(mode, max_staleness_ms=1_000_000, timeout_s=5) as state:
            return state.staleness_bound_us

    assert await age_us(ReadConsistency.LOCAL) is None
    for mode in (ReadConsistency.BOUNDED, ReadConsistency.LOCAL, ReadConsistency.LINEARIZABLE):
        age = await age_us(mode)
        assert age is not None
        assert 0 < age < 1e9
    real = rig.node._clock.boot_ns
    monkeypatch.setattr(rig.node._clock, "boot_ns", lambda: real() + 600 * 10**9)
    monkeypatch.setattr(rig.node._clock, "wall_ns", lambda: time.time_ns() + 600 * 10**9)
    for mode in (ReadConsistency.BOUNDED, ReadConsistency.LOCAL):
        age = await age_us(mode)
        assert age is not None
        assert 600e6 < age < 1e9


async def test_readers_share_their_counts_until_the_state_is_replaced(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    walk = Mock(wraps=counts.rows_at)
    monkeypatch.setattr(counts, "rows_at", walk)
    await rig.put(b"a")  # revision 2
    await rig.put(b"b")

    async def count_and_walks() -> tuple[int, int]:
        async with reader(rig, ReadConsistency.LINEARIZABLE) as state:
            page = await state.range(
                b"", None, limit=0, keys_only=True, count_only=True, bytes_max=1, revision=2
            )
        return page.count, walk.call_count

    assert await count_and_walks() == await count_and_walks() == (1, 1)
    rig.node.state_installed()
    assert await count_and_walks() == (1, 2)


async def test_reads_of_the_past_reach_from_the_compacted_revision_to_the_latest(rig: Rig) -> None:
    for value in (b"1", b"2", b"3"):
        await rig.put(b"a", value)  # revisions 2, 3, 4
    batch = CommandBatch()
    batch.commands.add(serial=1).compact.revision = 3
    await rig.write(batch)
    by_value = Sort(SortTarget.VALUE, descending=True)
    async with reader(rig, ReadConsistency.LINEARIZABLE) as state:
        past = await state.get(b"a", revision=3)
        assert past is not None
        assert past.value == b"2"
        page = await state.range(
            b"a",
            None,
            limit=0,
            keys_only=False,
            count_only=False,
            bytes_max=1 << 20,
            revision=3,
            sort=by_value,
        )
        assert page.kvs == [past]
        for revision in (2, 5):
            with pytest.raises(OutOfRangeError, match="valid are 3 to 4"):
                await state.get(b"a", revision=revision)
    assert rig.node.status().compacted_revision == 3


async def test_short_ranges_need_no_thread_and_give_the_same_pages(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = CommandBatch()
    for number in range(SHORT_RANGE_KEYS + 1):
        put = batch.commands.add(serial=number).put
        put.key, put.value = b"%03d" % number, b"v"
    await rig.write(batch)
    submit = Mock(wraps=rig.node.readers._reads.submit)
    monkeypatch.setattr(rig.node.readers._reads, "submit", submit)
    starts = (b"000", b"001", b"250", b"z" * 600)
    for start, limit, bytes_max, skip_count in product(starts, (0, 3), (200, 1 << 20), (False, True)):
        asked: Any = {"limit": limit, "bytes_max": bytes_max, "skip_count": skip_count}
        submit.reset_mock()
        await asyncio.sleep(0)
        async with reader(rig, ReadConsistency.LOCAL) as state:
            page = await state.range(start, None, keys_only=False, count_only=False, **asked)
            assert page == state.reader.range(start, None, **asked)
        assert submit.called == (start == b"000" and not skip_count)


async def test_many_short_ranges_do_not_hold_the_event_loop(rig: Rig) -> None:
    await rig.put(b"a")
    turned: list[int] = []
    async with reader(rig, ReadConsistency.LOCAL) as state:
        done = 0
        asyncio.get_running_loop().call_soon(lambda: turned.append(done))
        for done in range(20):  # noqa: B007 - the callback reads it
            await state.range(b"a", None, limit=0, keys_only=False, count_only=False, bytes_max=1 << 20)
    assert turned == [4]


async def test_a_lease_is_returned_with_its_remaining_time_and_its_keys(rig: Rig) -> None:
    batch = CommandBatch()
    for serial, lease in enumerate((5, 6, 7)):
        grant = batch.commands.add(serial=serial).lease_grant
        grant.id, grant.ttl_ms = lease, 60_000
    await rig.write(batch)
    await rig.put(b"b", lease=6)
    await rig.put(b"a", lease=6)
    async with reader(rig, ReadConsistency.LINEARIZABLE) as state:
        found = await state.lease(6, keys_bytes_max=100)
        assert found is not None
        status, keys = found
        assert (status.id, status.ttl_ms, status.key_count, keys) == (6, 60_000, 2, [b"a", b"b"])
        assert 0 < status.remaining_ms <= 60_000
        without_keys = await state.lease(6, keys_bytes_max=0)
        assert without_keys is not None
        assert without_keys[1] == []
        assert await state.lease(8, keys_bytes_max=100) is None
        page, more = await state.leases(above=5, limit=1)
        assert ([lease.id for lease in page], more) == ([6], True)
        assert isinstance(page[0], LeaseStatus)
    assert rig.node.status().leases == 3


async def test_the_node_measures_each_field_of_its_status(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """`raftstate.server.rpc.cluster` sets the header, and the fields about the call and its caller."""
    fields = cluster_pb2.StatusResponse.DESCRIPTOR.fields_by_name

    class Recorded(SimpleNamespace):
        def MergeFrom(self, other: Recorded) -> None:  # noqa: N802 - protobuf's name
            vars(self).update(vars(other))

    monkeypatch.setattr(cluster_pb2, "StatusResponse", Recorded)
    rig.node.client_figures = lambda: RpcServer.figures(SimpleNamespace(gate=Gate(rig.node)))
    of_the_call = {"header", "restricted", "user", "rights", "can_wait_for_leader", "no_room", "peers"}
    of_the_call |= {"contended_key", "contended_key_failures"}
    assert vars(rig.node.status()).keys() | of_the_call == {*fields}


async def test_each_kind_of_call_sees_a_write_whose_transaction_is_still_open(rig: Rig) -> None:
    async def answer(key: bytes) -> None:
        rig.applier.between_transactions(rig.applier.checkpoints.take)  # it measures the room
        await until_async(lambda: not rig.applier.checkpoints.is_under_way)
        await rig.put(key, bytes(1_000), lease=5)

    batch = CommandBatch()
    grant = batch.commands.add(serial=1).lease_grant
    grant.id, grant.ttl_ms = 5, 60_000
    await rig.write(batch)
    for mode in MODES:
        await answer(mode.name.encode())
        async with reader(rig, mode) as found:
            assert await found.get(mode.name.encode()) is not None
    await answer(b"status")
    assert rig.node.status().keys == len(MODES) + 1
    await answer(b"lease")
    async with reader(rig, ReadConsistency.LOCAL) as found:
        lease = await found.lease(5, keys_bytes_max=100)
        assert lease is not None
        assert b"lease" in lease[1]
    await answer(b"estimate")
    batch = puts("estimate")
    batch.commands[0].put.prev_kv = True
    sizes, basis = rig.node.answer_sizes(batch.commands[:])
    assert (min(sizes) >= 1_000, basis.reads) == (True, 1)
    await answer(b"watch")
    watches = rig.node.watches()
    await watches.create(WatchSpec(1, b"watch", None, 2), timeout_s=5)
    while not (news := await watches.next()).events:
        pass
    assert [event.kv.key for _, events in news.events for event in events] == [b"watch"]
    watches.close()


async def test_watches_are_counted_and_receive_applied_changes(rig: Rig) -> None:
    watches = rig.node.watches()
    await watches.create(WatchSpec(1, b"a", None, 0), timeout_s=5)
    assert (await watches.next()).created
    assert rig.node.status().watches == 1
    await rig.put(b"a", b"1")
    news = await watches.next()
    assert [event.kv.value for _, events in news.events for event in events] == [b"1"]
    watches.close()
    assert rig.node.status().watches == 0


async def test_a_node_that_halts_sends_its_watches_nothing_more(rig: Rig) -> None:
    watches = rig.node.watches()
    await watches.create(WatchSpec(1, b"a", None, 0), timeout_s=5)
    assert (await watches.next()).created
    rig.driver.halt(StorageError("the disk failed"))
    assert [str(error) for error in rig.halts] == ["the disk failed"]
    rig.halts.clear()
    # The state may be replaced by one that lacks a part of the history, and the halted driver would not learn
    # of it.
    rig.node.watch_hub.applied(None)
    with pytest.raises(ClosedError):
        await asyncio.wait_for(watches.next(), 5)


@pytest.mark.gate
async def test_while_a_thread_applies_entries_the_node_reports_the_state_before_them(rig: Rig) -> None:
    keys = [f"k/{number:05d}" for number in range(KEYS_ON_LOOP_MAX + 100)]
    for at in range(0, len(keys), 500):
        await rig.write(puts(*keys[at : at + 500]))
    digest, revision, applied_index = rig.node.status().digest, rig.node.revision, rig.node.applied_index
    looked: list[bool] = []
    rig.driver.housekeeping.check = lambda _now_ns, _index: looked.append(  # type: ignore[method-assign]
        rig.applier.is_busy
    )
    apply = rig.machine.apply
    applied, commit = threading.Event(), threading.Event()

    def held(*args: Any, **kwargs: Any) -> list[EntryResult]:
        results = apply(*args, **kwargs)
        applied.set()
        commit.wait(20)
        return results

    rig.machine.apply = held  # type: ignore[method-assign]
    long = puts("first")
    delete = long.commands.add(serial=2).delete
    delete.key, delete.range_end = b"k/", b"k0"
    writing = asyncio.ensure_future(rig.write(long))
    await until_async(applied.is_set)
    rig.driver.ticker.tick()
    meanwhile = rig.node.status().digest, rig.node.revision, rig.node.applied_index
    ahead = rig.machine.revision
    commit.set()
    assert ahead == revision + 2
    assert meanwhile == (digest, revision, applied_index)
    index, _ = await writing
    assert (rig.node.revision, rig.node.applied_index) == (revision + 2, index)
    assert rig.node.status().digest != digest
    rig.driver.ticker.tick()
    assert looked.count(True) == 0 < len(looked)


async def test_a_leader_refuses_at_once_to_hand_over_to_a_voter_that_it_does_not_reach(rig: Rig) -> None:
    await rig.put(b"k")
    with pytest.raises(FailedPreconditionError, match="n1 is the only voter"):
        await rig.node.transfer_leader(0, timeout_s=60)
    alone = rig.driver.applied
    rig.driver.applied = msgspec.structs.replace(
        alone, members=(*alone.members, Member(2, 1, "n2", "peer", "client")), conf_state=ConfState((1, 2))
    )
    for target in (0, 2):
        with pytest.raises(FailedPreconditionError, match="n1 leads, and can't reach n2: start what is down"):
            await rig.node.transfer_leader(target, timeout_s=60)


async def test_the_driver_knows_whether_its_node_has_watches(rig: Rig) -> None:
    assert not rig.driver.is_followed()
    watches = rig.node.watches()
    await watches.create(WatchSpec(1, b"k", b"k\0", 2), timeout_s=1)
    assert rig.driver.is_followed()
    watches.close()
    assert not rig.driver.is_followed()


async def test_a_node_asks_for_new_commits_as_soon_as_it_has_a_watch(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    asks = Mock()
    monkeypatch.setattr(rig.driver, "ask_for_commits", asks)
    watches = rig.node.watches()
    await watches.create(WatchSpec(1, b"k", b"k\0", 2), timeout_s=1)
    asks.assert_called_once_with()
    await watches.create(WatchSpec(2, b"k", b"k\0", 2), timeout_s=1)
    asks.assert_called_once_with()  # each tick asks again while there are watches
    watches.close()


@pytest.mark.case(73)
@pytest.mark.parametrize("mode", MODES)
async def test_a_read_under_way_returns_nothing_once_the_state_is_known_to_be_wrong(
    rig: Rig, mode: ReadConsistency
) -> None:
    await rig.put(b"a", b"1")
    async with reader(rig, mode) as state:
        rig.driver.health.limit("state", "it is odd", may_lead=False, may_read=False)
        with pytest.raises(DataLossError, match="it is odd"):
            await state.get(b"a")
        with pytest.raises(DataLossError, match="it is odd"):
            await state.range(b"a", None, limit=0, keys_only=False, count_only=False, bytes_max=1 << 20)
    with pytest.raises(DataLossError, match="it is odd"):
        async with reader(rig, mode):
            pass
    rig.driver.health.lift("state")
    async with reader(rig, mode) as state:
        assert await state.get(b"a") is not None


@pytest.mark.case(56)
async def test_a_read_that_meets_damage_reports_it_to_the_client_and_to_the_node(rig: Rig) -> None:
    await rig.put(b"a", b"1")
    found = rig.damage
    with rig.state.write() as tables:
        row = tables.get(Table.INDEX, b"a")
        assert row is not None
        tables.put(Table.INDEX, b"a", row[:-1] + bytes([row[-1] ^ 1]))
    async with reader(rig, ReadConsistency.LOCAL) as state:
        with pytest.raises(DataLossError, match="is damaged"):
            await state.get(b"a")
        with pytest.raises(DataLossError, match="is damaged"):
            await state.range(b"a", b"b", limit=0, keys_only=False, count_only=False, bytes_max=1 << 20)
    assert len(found) == 2
