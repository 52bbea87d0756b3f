"""Tests that a put without `owner=` keeps the owner of its key."""

from __future__ import annotations

import asyncio
from secrets import token_bytes

import pytest

from raftstate import Get, Put, where
from raftstate.client.api.base import BaseClient
from raftstate.encryption import comparing, key_rows, keys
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
        store.txn().when(where(key).missing()).otherwise(Put(key, b"new")).commit()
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


@pytest.mark.parametrize("holds", [True, False])
def test_a_transaction_sees_a_key_that_is_created_after_its_read(store, other, monkeypatch, holds):
    commit, creations = comparing.commit, [lambda: other.put("a", b"old", owner="ann")]

    async def late(*arguments):
        while creations:
            await asyncio.to_thread(creations.pop())
        return await commit(*arguments)

    monkeypatch.setattr(comparing, "commit", late)
    condition = where("b").missing() if holds else where("b").exists()
    done = store.txn().when(condition).then(Put("a", b"new")).otherwise(Get("a")).commit()
    assert (done.succeeded, len(done)) == (holds, 1)
    assert (store.get("a").value, store.get("a").owner) == (b"new" if holds else b"old", "ann")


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
    assert count(compared, store, "hers") == 2
    assert count(store.txn().when(where("b").missing()).then(Put("b", b"")).commit) == 1
