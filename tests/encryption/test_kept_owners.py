"""Tests that a put without `owner=` keeps the owner of its key."""

from __future__ import annotations

import asyncio
from secrets import token_bytes

import pytest

from raftstate import Get, Put, where
from raftstate.client.api.base import BaseClient
from raftstate.encryption import keeping, key_rows, keys, writing
from raftstate.encryption.sealing import key_id_of
from tests.encryption.conftest import plant


@pytest.fixture(params=["new", "of 0.8.0"])
def is_new(request, monkeypatch, store):
    """Give the store its first keys. Up to 0.8.0, the id of its own was random."""
    with monkeypatch.context() as patch:
        if request.param != "new":
            patch.setattr(key_rows, "LOWEST", b"\x80" + token_bytes(7))
        store.get("any")
    return request.param == "new"


def compared(store, key):
    unchanged = where(key).mod_revision == store.get(key).mod_revision
    assert store.txn().when(unchanged).then(Put(key, b"new")).commit()


def read_and_put(t, key):
    t.get(key)
    t.put(key, b"new")


WAYS = {
    "put": lambda store, key: store.put(key, b"new"),
    "ttl": lambda store, key: store.put(key, b"new", ttl=600),
    "prev_kv": lambda store, key: store.put(key, b"new", prev_kv=True).prev_kv.value.decode(),
    "put_many": lambda store, key: store.put_many([(f"{key}/more", b""), (key, b"new")]),
    "then": lambda store, key: store.txn().then(Put(key, b"new")).commit(),
    "revision": compared,
    "value": lambda store, key: store.txn().when(where(key).value == b"old").then(Put(key, b"new")).commit(),
    "otherwise": lambda store, key: (
        store.txn().when(where("none").exists()).otherwise(Put(key, b"new")).commit()
    ),
    "large": lambda store, key: store.txn().then(*[Get("none")] * 40, Put(key, b"new")).commit(),
    "together": lambda store, key: store.together(lambda t: t.put(key, b"new")),
    "together after a read": lambda store, key: store.together(lambda t: read_and_put(t, key)),
}


@pytest.mark.gate
def test_each_way_to_put_keeps_the_owner(is_new, store, other):
    owners = {f"{way}/{owner}": owner for way in WAYS for owner in (None, "ann", "bob", "eve", "joe")}
    for key, owner in owners.items():
        store.put(key, b"first", owner="zoe" if owner else None)
        store.get(key)  # what it remembers is outdated by the next line
        other.put(key, b"old", owner=owner)
        WAYS[key.split("/")[0]](store, key)
    found = {key: (pair.value, pair.owner) for key in owners for pair in [other.get(key)]}
    assert found == {key: (b"new", owner) for key, owner in owners.items()}
    store.forget("ann")
    assert {key for key in owners if not other.get(key)} == {f"{way}/ann" for way in WAYS}


def test_a_deleted_or_forgotten_key_begins_without_an_owner(is_new, store, other):
    store.put_many([("deleted", b""), ("forgotten", b"")], owner="ann")
    store.put("deleted", b"")
    other.delete("deleted")
    store.put("deleted", b"public")
    other.forget("ann", sweep=False)
    store.put("forgotten", b"public")
    assert [(pair.value, pair.owner) for pair in other.scan()] == [(b"public", None)] * 2


def test_a_transaction_may_fail_over_the_row_of_a_forgotten_owner(store):
    store.put("a", b"", owner="ann")
    store.forget("ann", sweep=False)
    assert not store.txn().when(where("b").value == b"1").then(Put("a", b"")).commit()


def test_together_keeps_an_owner_that_it_has_given_itself(store):
    def twice(t):
        t.put("a", b"1", owner="ann")
        t.put("a", b"2")
        return t.get("a").owner

    assert store.together(twice) == store.get("a").owner == "ann"


@pytest.mark.parametrize(
    "value", [b"", b"\xff in clear", b"\xc1rsE\xff\x01", b"\xc1rsE\xff\x01" + b"\xff" * 60]
)
def test_a_put_replaces_a_value_that_nobody_can_open(store, raw, value):
    store.get("any")
    for way in "put", "then":
        plant(raw, "a", value)
        WAYS[way](store, "a")
        assert store.get("a").value == b"new"


def overtake(monkeypatch, write):
    """Let another client write just before the next transaction is sent."""
    commit, writes = writing.commit, [write]

    async def late(*arguments):
        while writes:
            await asyncio.to_thread(writes.pop())
        return await commit(*arguments)

    monkeypatch.setattr(writing, "commit", late)


@pytest.mark.gate
@pytest.mark.parametrize("way", ["then", "otherwise", "large", "together"])
def test_a_transaction_sees_an_owner_who_comes_at_the_last_moment(store, other, monkeypatch, way):
    store.put("plain", b"old")
    store.put("his", b"old", owner="bob")
    for key in "fresh", "plain", "his":
        overtake(monkeypatch, lambda key=key: other.put(key, b"old", owner="ann"))
        WAYS[way](store, key)
    assert [(pair.value, pair.owner) for pair in map(store.get, ["fresh", "plain", "his"])] == [
        (b"new", "ann")
    ] * 3


def test_a_wrong_guess_is_not_taken_for_a_failed_compare(store, other):
    for key, condition in ("a", where("none").missing()), ("b", where("none").exists()):
        other.put(key, b"old", owner="ann")
        done = store.txn().when(condition).then(Put(key, b"new")).otherwise(Get(key)).commit()
        assert (done.succeeded, len(done)) == (key == "a", 1)
    assert [(pair.value, pair.owner) for pair in store.scan()] == [(b"new", "ann"), (b"old", "ann")]


@pytest.mark.gate
def test_a_transaction_without_room_for_guards_keeps_owners_too(store, other):
    other.put_many([("a", b""), ("b", b"")], owner="ann")
    assert store.txn().then(Put("a", b"new"), *[Get("none")] * 1_023).commit()
    assert not store.txn().when(where(prefix="b").missing()).otherwise(Put("b", b"new")).commit()
    assert [(pair.value, pair.owner) for pair in store.scan()] == [(b"new", "ann")] * 2


def test_a_key_that_together_has_deleted_begins_without_an_owner(store):
    def renew(t):
        t.delete("a")
        t.put("a", b"1")
        t.put("a", b"public")
        return t.get("a").owner

    store.put("a", b"", owner="ann")
    assert store.together(renew) is store.get("a").owner is None


def test_a_put_fetches_no_value_without_an_owner(is_new, store, other, monkeypatch):
    other.put("a", b"large")
    fetched = []
    monkeypatch.setattr(keeping, "key_id_of", lambda value: fetched.append(value) or key_id_of(value))
    store.put("a", b"")
    assert fetched == []


def test_the_usual_puts_take_one_request(is_new, store, other, monkeypatch):
    monkeypatch.setattr(keys, "TRUST_S", 600)
    store._async.encryption.distrust()
    other.put_many([("theirs", b""), ("read", b"")])
    store.put("hers", b"", owner="ann")
    store.get("hers"), store.get("read")
    requests = []
    for name in "_execute", "_read":
        real = getattr(BaseClient, name)
        counted = lambda *given, real=real, **named: requests.append(1) or real(*given, **named)  # noqa: E731
        monkeypatch.setattr(BaseClient, name, counted)

    def count(call, *arguments):
        requests.clear()
        call(*arguments)
        return len(requests)

    counts = [count(store.put, key, b"") for key in ("fresh", "fresh", "read", "hers", "theirs")]
    assert counts == [1, 1, 1, 1, 1 if is_new else 2]
    assert count(WAYS["then"], store, "hers") == count(WAYS["then"], store, "new") == 1
    assert count(compared, store, "hers") == 2
    assert count(store.txn().when(where("b").missing()).then(Put("b", b"")).commit) == 1
