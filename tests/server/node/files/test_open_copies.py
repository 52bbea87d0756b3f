"""Whatever copies, checks or reloads the whole state right after an answer finds that write, of any kind."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest

from raftstate.errors import DataLossError, RaftstateError
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.rows.hot_rows import Meta, read_users
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.machine.rows.user_records import Directory, PutUser
from raftstate.server.machine.types import ByUser, ChangeUsers, Item, LongApply, Member, MemberChange
from raftstate.server.machine.users import OWNER
from raftstate.server.machine.verify import check_state
from raftstate.server.node.clock import LoopClock
from raftstate.server.node.environment import SnapshotFile
from raftstate.server.node.files import checkpoints, state_swap
from raftstate.server.node.files.defragment import Defragmenter, Rewritten
from raftstate.server.node.pacer import Pacer
from raftstate.server.node.repair.copied_state import NodeRepair
from raftstate.server.node.repair.scrub import Scrubber
from raftstate.server.node.snapshots.build import PreparedSnapshot
from raftstate.server.raft.conf_change import encode_conf_change
from raftstate.server.raft.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState
from raftstate.server.storage.state.whole_state import Work
from tests.server.machine.rig import batch, delete, erase, grant, put
from tests.server.node.files.rig import RebuildRig, Rig
from tests.support.waiting import until_async

SECRET = b"7Yq-secret"


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RebuildRig]:
    """Its state has two stored keys. No checkpoint becomes due, and the sweep waits."""
    monkeypatch.setattr(checkpoints, "CHECKPOINT_NS", 10**12)
    rig = RebuildRig(tmp_path / "node")
    rig.events.needs_before = lambda _: True
    await rig.put("kept")
    await rig.put("old", value=SECRET)
    rig.state.checkpoint(rig.index)
    yield rig
    await rig.close()
    assert rig.halts == []


class Content(NamedTuple):
    meta: Meta
    users: Directory
    leases: int
    keys: list[bytes]


def content_of(tables: ReadTables) -> Content:
    keys = [key for key, _ in tables.scan(Table.INDEX)]
    return Content(check_state(tables), read_users(tables), Machine(tables).lease_count, keys)


def content(rig: Rig) -> Content:
    with rig.state.read() as tables:
        return content_of(tables)


def answered(rig: RebuildRig, *keys: bytes) -> Content:
    """Return what the state must have. This takes no view, so the transaction stays open."""
    assert Table.HOT in rig.state._opened._version.rows[1]
    rig.applied_index = rig.committed_index = rig.index
    return Content(rig.machine._meta(), rig.machine.users.directory, rig.machine.lease_count, list(keys))


# -- kinds of writes

Write = Callable[[RebuildRig], Awaitable[Content]]


async def apply_item(rig: Rig, item: Item) -> None:
    await rig.apply(rig.entry_of(item))


async def puts_and_deletes(rig: RebuildRig) -> Content:
    await apply_item(rig, batch(grant(0, 5), put(1, b"new", lease=5), put(2, b"brief")))
    await apply_item(rig, batch(delete(0, b"old"), delete(1, b"brief")))
    assert rig.machine.lease_count == 1
    return answered(rig, b"kept", b"new")


async def an_erase(rig: RebuildRig) -> Content:
    await apply_item(rig, batch(erase(0, b"old")))
    assert rig.machine.last_erase_index == rig.index
    return answered(rig, b"kept")


async def a_user(rig: RebuildRig) -> Content:
    user = PutUser("root", ["admin"], is_new=True, token_hash=bytes(32))
    await apply_item(rig, ByUser(OWNER, 0, ChangeUsers(user)))
    assert rig.machine.users.directory != Directory()
    return answered(rig, b"kept", b"old")


async def a_member(rig: RebuildRig) -> Content:
    change = ConfChangeV2(
        changes=(ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 2),),
        context=msgspec.msgpack.encode(MemberChange([Member(2, 1, "n2", "peer2", "client2")])),
    )
    rig.index += 1
    entry = msgspec.structs.replace(encode_conf_change(change), index=rig.index, term=1)
    await rig.apply(entry, conf_states={rig.index: ConfState(voters=(1,), learners=(2,))})
    assert [member.name for member in rig.machine.members] == ["n1", "n2"]
    return answered(rig, b"kept", b"old")


each_write = pytest.mark.parametrize("write", [puts_and_deletes, an_erase, a_user, a_member])


# -- copies


async def defragment(rig: RebuildRig) -> Rewritten:
    defragmenter = Defragmenter(
        rig.state,
        rig.rebuilder,
        LoopClock(asyncio.get_running_loop()),
        rig.path,
        pacer=Pacer(time.monotonic_ns),
        why_not=lambda: "",
        on_halt=rig.halts.append,
        bytes_min=0,
    )
    ended: asyncio.Future[Rewritten | RaftstateError] = asyncio.get_running_loop().create_future()
    try:
        defragmenter.begin("defragment", ended.set_result)
        result = await ended
    finally:
        await defragmenter.close()
    assert isinstance(result, Rewritten), result
    return result


@each_write
async def test_a_snapshot_brings_the_write_to_another_node(
    rig: RebuildRig, tmp_path: Path, write: Write
) -> None:
    expected = await write(rig)
    made: asyncio.Future[SnapshotFile | BaseException] = asyncio.get_running_loop().create_future()
    rig.snapshot_disk.make(made.set_result)
    file = await made
    assert isinstance(file, SnapshotFile), file
    assert (file.metadata.index, file.metadata.conf_state) == (rig.index, expected.meta.conf_state)

    other = RebuildRig(tmp_path / "other")
    try:
        await other.put("its own")  # these open rows must go with their state
        builder = other.state.build(7)
        builder.feed((rig.path / file.name).read_bytes())
        prepared = builder.finish(Work())
        other.state.make_current(prepared)
        adopted: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        other.applier.replace(lambda: other.state.adopt(prepared), adopted.set_result)
        assert await adopted is None
        assert content(other) == expected
    finally:
        await other.close()


@each_write
async def test_a_defragment_copies_the_write(rig: RebuildRig, write: Write) -> None:
    expected = await write(rig)
    await defragment(rig)
    assert (content(rig), rig.state.durable_applied_index) == (expected, rig.index)


@each_write
@pytest.mark.parametrize("is_late", [False, True], ids=["before the copy's checkpoint", "after it"])
async def test_a_repair_from_an_older_copy_keeps_the_write_through_a_stop(
    rig: RebuildRig, monkeypatch: pytest.MonkeyPatch, write: Write, is_late: bool
) -> None:
    prepared = PreparedSnapshot(rig.copy(), rig.snapshot_disk._builder)
    expected = await write(rig)
    if is_late:
        # The write reaches the copy in the last step, so the node switches to a state with open rows.
        rig.applied_index, switch = prepared.generation.meta.index, state_swap.StateRebuilder._switch

        async def catch_up_and_switch(*arguments: Any) -> None:
            rig.applied_index = rig.index
            await switch(*arguments)

        monkeypatch.setattr(state_swap.StateRebuilder, "_switch", catch_up_and_switch)
    repair = NodeRepair(rig.rebuilder, rig.state, rig.log)
    ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
    repair.rebuild(prepared, lambda _index, _digest: None, ended.set_result)
    assert await ended is None
    await repair.close()
    assert (content(rig), rig.state.durable_applied_index < rig.index) == (expected, is_late)

    assert await rig.close()
    again = Rig(rig.path, create=False)
    try:
        assert content(again) == expected
    finally:
        await again.close()


async def test_a_rewrite_after_an_erase_leaves_out_values_that_were_only_in_memory(rig: RebuildRig) -> None:
    await rig.put("old", value=SECRET + b"2")
    await an_erase(rig)
    rig.events.needs_before = lambda _: False
    await rig.until_swept()
    assert (await defragment(rig)).clean_index == rig.index
    rig.state.checkpoint(rig.index)
    assert SECRET not in rig.state._opened.generation.data_file.read_bytes()
    assert content(rig).keys == [b"kept"]


# -- checks and reloads


async def scrub(rig: Rig) -> list[DataLossError]:
    """Return the damage that one pass finds."""
    found: list[DataLossError] = []
    scrubber = Scrubber(
        rig.machine,
        rig.state,
        rig.log,
        rig.applier,
        LoopClock(asyncio.get_running_loop()),
        rate_bytes_per_s=1 << 40,
        on_damage=lambda error, _hidden: found.append(error),
        on_log_damage=pytest.fail,
        on_log_lost=rig.halts.append,
        on_log_verified=lambda: None,
        may_scrub=lambda: True,
    )
    scrubber.start()
    try:
        await until_async(lambda: found or scrubber.report.passed_ns is not None)
    finally:
        await scrubber.close()
    return found


@each_write
async def test_a_scrub_finds_nothing_wrong_with_the_write(rig: RebuildRig, write: Write) -> None:
    await write(rig)
    assert await scrub(rig) == []


async def test_a_scrub_checks_the_open_rows(rig: RebuildRig) -> None:
    await puts_and_deletes(rig)
    rig.flip("new")
    assert b"new" in rig.state._opened._version.rows[1][Table.INDEX][0]
    assert len(await scrub(rig)) == 1


@each_write
async def test_the_machine_keeps_the_write_when_the_next_one_is_aborted(
    rig: RebuildRig, monkeypatch: pytest.MonkeyPatch, write: Write
) -> None:
    expected = await write(rig)
    apply, attempts, reloaded = rig.machine.apply, count(), []

    def aborted_once(*arguments: Any, **options: Any) -> Any:
        if next(attempts):
            machine = rig.machine
            reloaded.append((machine._meta(), machine.users.directory, machine.lease_count))
            return apply(*arguments, **options)
        apply(*arguments, **options)
        raise LongApply

    monkeypatch.setattr(rig.machine, "apply", aborted_once)
    await apply_item(rig, ByUser(OWNER, 0, batch(put(0, b"z"))))
    assert reloaded == [expected[:3]]
    assert content(rig).keys == [*expected.keys, b"z"]
