"""The guarantees of etcd's watches, and its locks."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import grpc
import pytest

from raftstate.server.rpc.etcd import watch
from tests.server.rpc.etcd.doors import Refused, under
from tests.support.waiting import until_async


def revisions_in(message):
    return Counter(event.kv.mod_revision for event in message.events)


@pytest.mark.parametrize("held_bytes_max", [1_000, 1 << 30], ids=["read again", "held"])
async def test_a_message_has_whole_revisions(rig, etcd, monkeypatch, held_bytes_max):
    monkeypatch.setattr(watch, "HELD_BYTES_MAX", held_bytes_max)
    live = etcd.watch(**under(b"a"), prev_kv=True)
    await anext(live)
    await rig.fill(b"a", 500, bytes(5_000))  # more than the hub hands out at once
    await etcd.delete(**under(b"a"))
    await etcd.put(b"a/last")
    for messages in live, etcd.watch(**under(b"a"), start_revision=1):
        seen = []
        while (4, 1) not in seen:
            seen += revisions_in(await anext(messages)).items()
        assert seen == [(2, 500), (3, 500), (4, 1)]


async def test_a_revision_beyond_the_limit_needs_fragments(rig, caplog):
    keys = await rig.fill(b"a", 50, bytes(100_000))
    rig.large_answers.bytes_max = 3 << 20
    with pytest.raises(Refused, match="ask for fragments"):
        [each async for each in rig.grpc.watch(**under(b"a"), start_revision=1)]
    seen = []
    async for message in rig.grpc.watch(**under(b"a"), start_revision=1, fragment=True):
        assert message.ByteSize() <= watch.PIECE_BYTES
        seen += [event.kv.key for event in message.events]
        if seen and not message.fragment:
            break
    assert seen == keys
    assert "fragments" in caplog.text  # Go's client ends the first watch without the reason


async def test_progress_waits_for_the_events_of_all_watches(rig):
    await rig.fill(b"a", 1_500, bytes(3_000))
    stream, seen = rig.grpc.open("Watch"), Counter()
    await stream.write({"create_request": {"key": b"a/001499", "start_revision": 1}})
    await stream.write({"create_request": {**under(b"a"), "start_revision": 1}})
    await stream.write({"progress_request": {}})
    while (message := await stream.read()).watch_id != -1:
        seen[message.watch_id] += len(message.events)
    assert (message.header.revision, seen) == (4, {0: 1, 1: 1_500})


async def test_the_header_of_events_doesnt_overtake_later_events(rig):
    """Node's client resumes after the revision in the last header."""
    await rig.grpc.put(b"k")
    await rig.fill(b"others", 2_500)
    last = (await rig.grpc.put(b"k")).header.revision
    async for message in rig.grpc.watch(key=b"k", start_revision=1):
        if last in revisions_in(message):
            break
        assert message.created or message.header.revision < last


@pytest.mark.parametrize("is_cold", [False, True], ids=["warm", "cold disk"])
async def test_one_large_value_doesnt_wait_for_the_large_answers_of_others(rig, monkeypatch, is_cold):
    monkeypatch.setattr(type(rig.service.watch_hub._budget), "is_cold", lambda _: is_cold)
    turn = Mock(wraps=rig.large_answers.turn)
    monkeypatch.setattr(rig.large_answers, "turn", turn)
    messages = rig.grpc.watch(key=b"k", prev_kv=True)
    await anext(messages)
    for revision in 2, 3:
        await rig.grpc.put(b"k", bytes(600_000))
        assert revisions_in(await anext(messages)) == {revision: 1}
    turn.assert_not_called()


async def test_equal_watches_dont_multiply_the_work_of_a_turn(rig, monkeypatch):
    size_of, in_turn, counts = watch._size_of, [], []

    def end_turn():
        counts.append(len(in_turn))
        in_turn.clear()

    def counting(event):
        if not in_turn:
            asyncio.get_running_loop().call_soon(end_turn)
        in_turn.append(event)
        return size_of(event)

    keys, stream = await rig.fill(b"a", 1_500), rig.grpc.open("Watch")
    for _ in range(20):
        await stream.write({"create_request": under(b"a")})
        await stream.read()
    monkeypatch.setattr(watch, "_size_of", counting)
    await rig.grpc.delete(**under(b"a"))
    assert len((await stream.read()).events) == len(keys)
    assert max(counts) <= 4 * len(keys)


async def test_a_watch_ends_alone_and_its_id_is_free_again(rig):
    await rig.grpc.put(b"k")
    await rig.grpc.compact(2)
    stream = rig.grpc.open("Watch")
    await stream.write({"create_request": {"key": b"k", "start_revision": 1, "watch_id": 7}})
    assert (await stream.read()).created
    assert (await stream.read()).compact_revision == 2
    create = {"create_request": {"key": b"k", "watch_id": 7}}
    for request, expected in [
        (create, (7, True, False)),
        (create, (-1, True, True)),
        ({"cancel_request": {"watch_id": 7}}, (7, False, True)),
        (create, (7, True, False)),
    ]:
        await stream.write(request)
        answer = await stream.read()
        assert (answer.watch_id, answer.created, answer.canceled) == expected
    await rig.grpc.put(b"k")
    assert revisions_in(await stream.read()) == {3: 1}


async def test_the_cancel_of_a_compacted_watch_is_answered_once(rig):
    await rig.grpc.put(b"k")
    await rig.grpc.compact(2)
    stream = rig.grpc.open("Watch")
    await stream.write({"create_request": {"key": b"k", "start_revision": 1, "watch_id": 7}})
    assert ((await stream.read()).created, (await stream.read()).compact_revision) == (True, 2)
    for request in *[{"cancel_request": {"watch_id": 7}}] * 2, {"create_request": {"key": b"k"}}:
        await stream.write(request)
    answer = await stream.read()
    assert (answer.watch_id, answer.canceled, answer.compact_revision) == (7, True, 0)
    assert (await stream.read()).created


async def test_only_a_stream_that_requires_a_leader_hears_that_there_is_none(rig, monkeypatch):
    monkeypatch.setattr(type(rig.service), "leader_silent_ms", 1_990)
    strict, patient = rig.grpc.open("Watch", ("hasleader", "true")), rig.grpc.open("Watch")
    for stream in strict, patient:
        await stream.write({"create_request": {"key": b"k"}})
        await stream.read()
    monkeypatch.setattr(type(rig.service), "leader_silent_ms", 2_001)
    assert await strict.details() == "etcdserver: no leader"
    rig.service.watch_hub.close()
    assert await patient.code() is grpc.StatusCode.UNAVAILABLE
    assert "stopping" in await patient.details()  # after the other text, Go's client would not resume


async def test_no_watch_that_requires_a_leader_begins_while_that_is_in_doubt(rig, monkeypatch):
    monkeypatch.setattr(type(rig.service), "leader_silent_ms", 1_990)
    monkeypatch.setattr(rig.service.driver.stalls, "doubts_leader", lambda: True)
    assert await rig.grpc.open("Watch", ("hasleader", "true")).details() == "etcdserver: no leader"


async def contender(door, lease, method="Lock", **fields):
    """Begin a call that must wait."""
    watches = door.rig.service.watch_hub.watch_count
    call = asyncio.create_task(door.call(method, name=b"l", lease=lease, **fields))
    await until_async(lambda: door.rig.service.watch_hub.watch_count == watches + 2)
    return call


async def line_is(rig, *keys):
    async def matches():
        return tuple(pair.key for pair in (await rig.own.range(**under(b"l"))).kvs) == keys

    await until_async(matches)


async def test_a_lock_passes_over_contenders_that_have_left_or_expired(rig, etcd):
    for id in range(1, 5):
        await etcd.call("LeaseGrant", ID=id, TTL=600)
    held = await etcd.call("Lock", name=b"l", lease=1)
    leaving, expiring, last = [await contender(etcd, id) for id in (2, 3, 4)]
    leaving.cancel()
    await etcd.call("LeaseRevoke", ID=3)
    with pytest.raises(Refused, match="session is expired"):
        await expiring
    await line_is(rig, b"l/1", b"l/4")
    assert not last.done()
    await etcd.call("Unlock", key=held.key)
    assert (await last).key == b"l/4"


async def test_an_abandoned_call_leaves_the_key_of_its_retry(rig):
    for id in 1, 2:
        await rig.grpc.call("LeaseGrant", ID=id, TTL=600)
    await rig.grpc.call("Lock", name=b"l", lease=1)
    abandoned, retry = [await contender(rig.grpc, 2) for _ in range(2)]
    abandoned.cancel()
    await until_async(lambda: any(status == "CANCELLED" for _, status in rig.server.meter.handled))
    await rig.grpc.call("LeaseRevoke", ID=1)
    assert (await retry).key == b"l/2"


async def test_a_waiting_contender_counts_towards_the_memory(rig):
    for id in 1, 2:
        await rig.grpc.call("LeaseGrant", ID=id, TTL=600)
    await rig.grpc.call("Lock", name=b"l", lease=1)
    waiting = await contender(rig.grpc, 2, "Campaign", value=bytes(1 << 20))
    used_bytes = rig.server.gate.memory.used_bytes
    await rig.grpc.call("LeaseRevoke", ID=1)
    await waiting
    assert used_bytes > 1 << 20


async def test_a_contender_that_stays_in_line_gets_an_unknown_outcome(rig):
    for id in 1, 2:
        await rig.grpc.call("LeaseGrant", ID=id, TTL=600)
    await rig.grpc.call("Lock", name=b"l", lease=1)
    waiting = await contender(rig.grpc, 2)
    rig.service.driver.stop()
    with pytest.raises(Refused, match="request timed out"):
        await waiting


async def test_an_observer_sees_each_leader_and_value(etcd):
    for id in 1, 2:
        await etcd.call("LeaseGrant", ID=id, TTL=600)
    first = (await etcd.call("Campaign", name=b"l", lease=1, value=b"a")).leader
    second = await contender(etcd, 2, "Campaign", value=b"c")
    observer = etcd.stream("Observe", {"name": b"l"})
    assert (await anext(observer)).kv.value == b"a"
    await etcd.call("Proclaim", leader=first, value=b"b")
    await etcd.call("Resign", leader=first)
    await second
    assert [(await anext(observer)).kv.value for _ in range(2)] == [b"b", b"c"]
    with pytest.raises(Refused, match="election: not leader"):
        await etcd.call("Proclaim", leader=first, value=b"late")
