"""Tests the move of a plain store to encryption."""

from __future__ import annotations

import threading

import pytest

import raftstate
from raftstate.encryption import managing, moving
from tests.encryption.conftest import data_keys, stored
from tests.encryption.things import add_without_owner, fill, seen

ANN, BOB = "ann@example.org", "bob@example.org"


def _init(store):
    return store._run(managing.init(store._async.encryption))


def _move(store):
    return store._run(moving.move(store._async, lambda _: None))


def test_all_models_are_as_before_and_their_owners_can_be_forgotten(plain, store, other, raw):
    add_without_owner(plain, "his", fill(plain, "his", BOB, only_old=True), only_old=True)
    plain.put("his", b"secret")
    with plain.workflow("his", keep=3600).claim() as run:
        run.step("b", lambda: "secret")
        run.checkpoint("secret 1", tag="t", events=[{"type": "before"}])
        run.step("a", lambda: "secret")
        run.checkpoint("secret 2", events=[{"type": "after"}])
    plain.queue("q").add("secret", id="j")
    session_id = fill(plain, "hers", ANN, only_old=True)
    assert _init(store) == "announced"
    add_without_owner(other, "hers", session_id, only_old=True)
    his, hers, steps = seen(plain, "his", BOB), seen(plain, "hers", ANN), plain.workflow("his").steps()
    with pytest.raises(raftstate.FailedPreconditionError, match="still writes in clear"):
        other.put("a", b"", owner=ANN)

    with other.lock("l") as lock, other.lease(60) as lease:
        revision = other.put("leased", b"secret", lease=lease).revision
        _move(store)
        assert other.txn().when(lock.held()).commit().succeeded
        assert other.get("leased").lease == lease.id
    assert b"secret" not in stored(raw)
    assert b"example.org" not in stored(raw)
    with pytest.raises(raftstate.OutOfRangeError):
        raw.get("leased", revision=revision)
    with pytest.raises(raftstate.FailedPreconditionError, match="RAFTSTATE_KEYS"):
        plain.put("late", b"")
    assert (seen(other, "his", BOB), seen(other, "hers", ANN)) == (his, hers)
    assert other.workflow("his").steps() == steps
    assert not other.memory(ANN).add("secret of hers!").new
    fork = other.workflow("his").fork("fork", tag="t")
    assert ([each.name for each in fork.steps()], [each.type for each in fork.events.list()]) == (
        ["b"],
        ["before"],
    )
    other.queue("q").work(lambda job: job.data, until_empty=True)
    assert other.queue("q").job("j").result() == "secret"
    assert _move(store)[0] == 0

    store.forget(ANN)
    assert not any(seen(other, "hers", ANN).values())
    assert not [row.key for row in other.scan() if b"hers" in row.key + row.value]
    assert seen(other, "his", BOB) == his


def test_lists_are_whole_while_a_store_moves(plain, store, other, raw):
    session_id = fill(plain, "hers", ANN, only_old=True)
    _init(store)
    store._run(moving._enter(store._async.encryption, "moving"))
    add_without_owner(other, "hers", session_id, only_old=True)
    fill(other, "newer", ANN, only_old=True)
    during = seen(other, "hers", ANN)
    assert [len(during[kind]) for kind in ("hers", "recent", "sessions", "memories", "agents")] == [2] * 5
    _move(store)
    after = seen(other, "hers", ANN)
    assert {kind: sorted(map(str, each or ())) for kind, each in after.items()} == {
        kind: sorted(map(str, each or ())) for kind, each in during.items()
    }
    store.forget(ANN)
    assert not data_keys(raw)


def test_a_move_loses_no_write_and_waits_for_a_running_job(plain, store, other, raw):
    plain.queue("q").add("secret")
    plain.memory(ANN).add_many(f"secret {number}" for number in range(30))
    _init(store)
    has_begun, has_waited, counts = threading.Event(), threading.Event(), []

    def job(_):
        has_begun.set()
        chat, memory, count = other.conversation("c", owner=ANN), other.memory(ANN), 0
        while not has_waited.is_set():
            chat.append(count)
            memory.add(f"fact {count}")
            count += 1
        counts.append(count)

    def tell(progress):
        if progress.passes > 1 and progress.waiting:
            has_waited.set()

    worker = threading.Thread(target=lambda: other.queue("q", retries=0).work(job, until_empty=True))
    worker.start()
    try:
        assert has_begun.wait(30)
        store._run(moving.move(store._async, tell))
    finally:
        has_waited.set()
        worker.join()
    [count] = counts
    assert [each.content for each in store.conversation("c").messages(limit=100_000)] == [*range(count)]
    assert len(store.memory(ANN).recent(100_000)) == store.memory(ANN).count() == 30 + count
    assert store.queue("q").stats().done == 1
    store.forget(ANN)
    assert {key[:6] for key in data_keys(raw)} == {b"\x07queue"}
