"""Tests the calls for pairs on an encrypted store."""

from __future__ import annotations

import asyncio
import random

import pytest

import raftstate
from raftstate import Delete, Get, Put, Range, where
from raftstate.encryption import comparing, keys, sealing, writing
from raftstate.encryption.writing import VALUE_BYTES_MAX
from tests.encryption.conftest import data_keys, keyring, plant, stored


@pytest.mark.gate
def test_values_are_sealed_and_equal_ones_differ(store, other, raw):
    store.put("a", b"a secret")
    first = raw.get("a").value
    store.put("a", b"a secret")
    store.put_many([("b", b"a secret")], owner="ann")
    assert raw.get("a").value != first
    assert len(first) == len(b"a secret") + sealing.OVERHEAD_BYTES
    assert b"secret" not in stored(raw)
    assert b"ann" not in stored(raw)
    assert [(row.key, row.value, row.owner) for row in other.scan()] == [
        (b"a", b"a secret", None),
        (b"b", b"a secret", "ann"),
    ]


def test_a_writer_changes_its_cipher_before_nonces_could_repeat(store, raw, monkeypatch):
    monkeypatch.setattr(sealing, "SEALS_PER_SALT", 2)
    store.put_many((f"k{number}", b"v") for number in range(6))
    assert len({row.value[: sealing.HEADER_BYTES] for row in raw.range(prefix="k")}) == 3
    assert [row.value for row in store.range(prefix="k")] == [b"v"] * 6


@pytest.mark.gate
def test_a_value_that_was_moved_changed_or_written_in_clear_is_refused(store, raw):
    store.put("a", b"yes", owner="ann")
    value = raw.get("a").value
    plant(raw, "moved", value)
    with pytest.raises(raftstate.DataLossError, match=r"b'moved' was changed .* or was moved here"):
        store.get("moved")
    for position in range(len(value)):
        plant(raw, "a", value[:position] + bytes([value[position] ^ 1]) + value[position + 1 :])
        with pytest.raises(raftstate.DataLossError, match="b'a'"):
            store.get("a")
    with store.watch("clear") as watch:
        plant(raw, "clear", b"")
        for read in (lambda: store.get("clear"), lambda: store.range(prefix="c"), lambda: watch.next(30)):
            with pytest.raises(raftstate.DataLossError, match="b'clear' is not encrypted"):
                read()
    with pytest.raises(raftstate.IndefiniteError, match="was applied at revision"):
        store.put("clear", b"new", prev_kv=True)
    assert store.get("clear").value == b"new"


@pytest.mark.gate
def test_a_client_without_keys_neither_writes_nor_returns_sealed_values(store, plain):
    revision = store.put("a", b"1").revision
    with plain.watch("a", start_revision=revision) as watch:
        for read in (lambda: plain.get("a"), lambda: list(plain.scan(prefix="a")), lambda: watch.next(30)):
            with pytest.raises(raftstate.ConfigError, match="b'a' is encrypted, and this client has no keys"):
                read()
    with pytest.raises(raftstate.IndefiniteError, match="has no keys"):
        plain.txn().then(Get("a")).commit()
    with pytest.raises(raftstate.FailedPreconditionError, match="RAFTSTATE_KEYS"):
        plain.conversation("c").append("hello")
    with pytest.raises(raftstate.FailedPreconditionError, match="RAFTSTATE_KEYS"):
        plain.workflow("w", owner="ann").checkpoint("hello")
    for write in (
        lambda: plain.put("b", b"", owner="ann"),
        lambda: plain.put_many([("b", b"")], owner="ann"),
        lambda: plain.together(lambda t: t.put("b", b"", owner="ann")),
    ):
        with pytest.raises(raftstate.InvalidArgumentError, match="owner='ann' asks for encryption"):
            write()


@pytest.mark.gate
def test_a_watch_that_is_behind_opens_all_events_with_their_previous_values(store, other):
    first = store.put("k", b"0", owner="ann").revision
    for number in range(1, 40):
        store.put("k", b"%d" % number, owner=f"owner {number % 3}" if number % 2 else None)
    store.delete("k")
    with other.watch(prefix="", start_revision=first, prev_kv=True) as watch:
        events = [watch.next(30) for _ in range(41)]
    values = [b"%d" % number for number in range(40)]
    assert [each.value for each in events] == [*values, b""]
    assert [each.prev_kv and each.prev_kv.value for each in events] == [None, *values]


@pytest.mark.gate
def test_the_rows_of_the_keys_are_neither_shown_nor_deleted(store, raw):
    store.put_many((key, b"v") for key in (b"\x01", b"z"))
    for number in range(5):
        store.put(b"\x01", b"v", owner=f"owner {number}")
    assert [row.key for row in store.scan(page_size=1)] == [b"\x01", b"z"]
    assert store.range(count_only=True).count == 2
    assert [row.key for row in store.range(limit=2, descending=True)] == [b"z", b"\x01"]
    for write in (lambda: store.delete(b"\x07keys\x00root"), lambda: store.put(b"\x07keys\x00x", b"")):
        with pytest.raises(raftstate.InvalidArgumentError, match="reserved"):
            write()
    deleted = store.delete("", prefix=True, prev_kv=True)
    assert (deleted.deleted, [row.value for row in deleted.prev_kvs]) == (2, [b"v", b"v"])
    assert not data_keys(raw)
    store.put("a", b"goes on", owner="owner 1")


@pytest.mark.gate
def test_what_nodes_can_not_do_with_sealed_values_is_refused_with_the_reason(store):
    store.put("large", bytes(VALUE_BYTES_MAX))
    for call, says in (
        (lambda: store.put("large", bytes(VALUE_BYTES_MAX + 1)), "an encrypted value has at most"),
        (lambda: store.range(sort="value"), "can't sort encrypted values"),
        (lambda: store.txn().when(where(prefix="k").value == b"").commit(), "only key by key"),
        (lambda: store.put("a", b"", needs="large"), "can need no other"),
        (lambda: store.put("a", b"", owner=""), "must not be empty"),
    ):
        with pytest.raises(raftstate.InvalidArgumentError, match=says):
            call()


@pytest.mark.gate
def test_locks_elections_mirrors_and_together_work(store, other, raw):
    with store.election("boss").campaign(b"secret name"), store.lock("l") as lock:
        assert other.election("boss").leader().value == b"secret name"
        assert store.txn().when(lock.held()).then(Put("m/a", b"secret 1")).commit().succeeded
        with other.mirror("m/") as mirror:
            store.together(lambda t: t.put("m/b", t.get("m/a").value + b"2", owner="ann"))
            mirror.sync()
            assert dict(mirror.items()) == {b"a": b"secret 1", b"b": b"secret 12"}
        assert b"secret" not in stored(raw)
    assert store.get("m/b").owner == "ann"


@pytest.mark.gate
async def test_compares_of_values_lose_no_update(url):
    async def count(store):
        for _ in range(10):
            done = None
            while not (done and done.succeeded):
                old = (await store.get("n")).value
                txn = store.txn().when(where("n").value == old).then(Put("n", b"%d" % (int(old) + 1)))
                done = await txn.commit()

    async def choose(store):
        for _ in range(10):  # this holds at any moment, however often the row changes
            txn = store.txn().when(where("n").value != b"never").otherwise(Put("wrong", b""))
            assert (await txn.commit()).succeeded
            assert (await store.txn().when(where("n").value != b"never").commit()).succeeded

    async with (
        raftstate.connect_async(url, timeout=30, keys=keyring()) as one,
        raftstate.connect_async(url, timeout=30, keys=keyring()) as two,
    ):
        await one.put("n", b"0")
        await asyncio.gather(count(one), count(two), count(two), choose(one))
        assert [(row.key, row.value) for row in await one.range()] == [(b"n", b"30")]


@pytest.mark.gate
async def test_any_number_of_tasks_may_compare_one_value_that_they_all_write(url, monkeypatch):
    async def stalls(*arguments):
        await all_have_left_the_queue.wait()
        monkeypatch.setattr(keys, "_TURN_S_MAX", 60)
        monkeypatch.setattr(writing, "commit", commit)
        return await commit(*arguments)

    commit, all_have_left_the_queue = writing.commit, asyncio.Barrier(20)
    async with raftstate.connect_async(url, timeout=30, keys=keyring()) as store:
        await store.put("n", b"")
        monkeypatch.setattr(comparing, "_ATTEMPTS_MAX", 5)
        monkeypatch.setattr(keys, "_TURN_S_MAX", 0.01)
        monkeypatch.setattr(writing, "commit", stalls)
        txn = store.txn().when(where("n").value != b"never").then(Put("n", b""))
        assert all(done.succeeded for done in await asyncio.gather(*(txn.commit() for _ in range(20))))


async def test_a_task_that_comes_between_two_turns_does_not_wait_out_the_next_one(url, monkeypatch):
    """During an outage, the next one may take as long as its own timeout."""

    async def stalled():
        async with turn("work"):
            await asyncio.Future()

    monkeypatch.setattr(keys, "_TURN_S_MAX", 0.01)
    async with raftstate.connect_async(url, keys=keyring()) as store:
        turn = keys.Keys(store, keyring()).turn
        async with turn("work"):
            waiting = asyncio.create_task(stalled())
            await asyncio.sleep(0)
        async with asyncio.timeout(30), turn("work") as is_held:  # the lock is free, but promised
            assert not is_held
        waiting.cancel()


async def test_a_compare_fails_at_once_however_often_its_value_changes(url, monkeypatch):
    async def is_overtaken(*arguments):
        await store.put("n", b"other")
        return await commit(*arguments)

    commit = writing.commit
    monkeypatch.setattr(writing, "commit", is_overtaken)
    async with raftstate.connect_async(url, timeout=30, keys=keyring()) as store:
        done = await store.txn().when(where("n").value == b"never").otherwise(Get("n")).commit()
    assert (done.succeeded, [row.value for row in done]) == (False, [b"other"])


def _told(result):
    """Return a result without its revisions, which differ between two stores."""
    if isinstance(result, raftstate.KeyValue):
        return result.key, result.value
    if isinstance(result, raftstate.TxnResult):
        return result.succeeded, [*map(_told, result)]
    if isinstance(result, raftstate.RangeResult):
        return [*map(_told, result)], result.more and bool(result.kvs)
    if isinstance(result, raftstate.PutResult):
        return _told(result.prev_kv)
    return result and [*map(_told, result.prev_kvs)]


@pytest.mark.gate
@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 12))])
def test_random_calls_give_what_a_plain_store_gives_that_deletes_the_forgotten(store, other, tmp_path, seed):
    draw, names, owners = random.Random(seed), [b"\x01", b"a", b"b", b"c", b"d"], {}

    def read():
        limit, keys_only, descending = draw.choice([None, 1, 2]), draw.random() < 0.5, draw.random() < 0.3
        return {"limit": limit, "keys_only": keys_only, "descending": descending}

    def compare():
        subject, value = where(draw.choice(names)), draw.choice([b"", b"1", b"2"])
        return draw.choice(
            [subject.value == value, subject.value != value, subject.value > value, subject.exists()]
        )

    def branch():
        key, value, owner = draw.choice(names), draw.choice([b"", b"1", b"2"]), draw.choice([None, "x", "y"])
        kind = draw.choice(["put", "put", "put", "delete", "get", "range"])
        if kind == "put":
            return Put(key, value, prev_kv=True, owner=owner), Put(key, value, prev_kv=True)
        same = {"delete": Delete(key, prev_kv=True), "get": Get(key), "range": Range(**read())}[kind]
        return same, same

    with raftstate.connect(f"embedded:{tmp_path / 'twin'}", timeout=30) as twin:
        for _ in range(250):
            client, luck = draw.choice([store, other]), draw.random()
            if luck < 0.03:
                owner = draw.choice("xy")
                client.forget(owner, sweep=draw.random() < 0.3)
                for key in [key for key, its in owners.items() if its == owner]:
                    twin.delete(key)
            elif luck < 0.35:
                asked = read()
                assert _told(client.range(**asked))[0] == _told(twin.range(**asked))[0]
            else:
                compares, then, otherwise = [compare() for _ in range(draw.randrange(3))], branch(), branch()
                done = [
                    each.txn().when(*compares).then(then[side]).otherwise(otherwise[side]).commit()
                    for side, each in enumerate((client, twin))
                ]
                ran = (then if done[1].succeeded else otherwise)[0]
                if isinstance(ran, Range):  # `more` may count rows that are not swept yet
                    assert (done[0].succeeded, _told(done[0][0])[0]) == (
                        done[1].succeeded,
                        _told(done[1][0])[0],
                    )
                else:
                    assert _told(done[0]) == _told(done[1])
                if isinstance(ran, Put):
                    owners[ran.key] = ran.owner or (owners[ran.key] if done[1][0].prev_kv else None)
