"""Tests the state models on every supported store: an embedded node, a node in its own process, and etcd."""

from __future__ import annotations

import asyncio
import threading

import pytest

import raftstate
from raftstate.models import NewEvent
from tests.models.engines import Engines, engines  # noqa: F401 - a fixture
from tests.support.etcd_server import needs_etcd
from tests.support.stores import emptied


@pytest.fixture(
    params=[
        "embedded",
        pytest.param("sqlite", marks=[pytest.mark.sqlite, pytest.mark.gate]),
        pytest.param("process", marks=pytest.mark.processes),
        pytest.param("etcd", marks=[pytest.mark.processes, needs_etcd]),
    ]
)
def url(request: pytest.FixtureRequest, engines: Engines) -> str:  # noqa: F811
    return emptied(engines.url(request.param))


# ---- the key-value API that the models use


def test_keys_and_values(store: raftstate.Client) -> None:
    first = store.put("a/1", b"1")
    changed = store.put("a/1", b"2", prev_kv=True)
    assert changed.prev_kv == raftstate.KeyValue(b"a/1", b"1", first.revision, first.revision, 1)
    store.put_many((f"a/{number}", b"x") for number in range(2, 9))
    assert store.get("a/1") == raftstate.KeyValue(b"a/1", b"2", first.revision, changed.revision, 2)
    assert store.get("a/1", revision=first.revision) == changed.prev_kv
    assert store.get("b") is None
    page = store.range(prefix="a/", limit=3)
    assert ([pair.key for pair in page], page.more, page.count) == ([b"a/1", b"a/2", b"a/3"], True, 8)
    assert [pair.key for pair in store.scan(page_size=3)] == [b"a/%d" % number for number in range(1, 9)]
    assert [pair.value for pair in store.range(start="a/7", sort="key", descending=True)] == [b"x", b"x"]
    gone = store.delete("a/", prefix=True, prev_kv=True)
    assert (gone.deleted, gone.prev_kvs[0].value) == (8, b"2")
    assert store.range().kvs == ()


def test_many_jobs_are_added_and_listed(store: raftstate.Client) -> None:
    queue = store.queue("q")
    ids = [f"{number:03}" for number in range(50)]
    queue.add("older", id="007")
    jobs = queue.add_many(range(50), ids=ids, labels={"shop": "eu"})
    assert [job.id for job in jobs if not job.new] == ["007"]
    assert sorted(job.id for job in queue.jobs(newest_first=True)) == ids


def test_transactions(store: raftstate.Client) -> None:
    store.put("a", b"1")
    taken = (
        store.txn()
        .when(raftstate.where("a").value == b"1", raftstate.where(prefix="b").version == 0)
        .then(raftstate.Get("a"), raftstate.Put("b", b"2", prev_kv=True), raftstate.Delete("a"))
        .otherwise(raftstate.Get("b"))
    )
    done = taken.commit()
    assert (done.succeeded, len(done.responses), done[0].value) == (True, 3, b"1")
    assert done[1:] == (raftstate.PutResult(done.revision), raftstate.DeleteResult(done.revision, 1))
    again = taken.commit()
    assert (again.succeeded, again[0].value, again[0].mod_revision) == (False, b"2", done.revision)
    with pytest.raises(raftstate.LeaseNotFoundError):
        store.put("c", b"", lease=12_345)
    assert [pair.key for pair in store.scan()] == [b"b"]


@pytest.mark.gate
def test_a_watch_reports_each_change_once_and_in_order(store: raftstate.Client) -> None:
    first = store.put("w/0", b"").revision
    with store.watch(prefix="w/", start_revision=first) as past, store.watch("w/1", kinds="delete") as now:
        store.put("w/1", b"1")
        store.put("x", b"")
        gone = store.delete("w/1").revision
        told = [next(past) for _ in range(3)]
        assert [(event.kind, event.key, event.value) for event in told] == [
            ("put", b"w/0", b""),
            ("put", b"w/1", b"1"),
            ("delete", b"w/1", b""),
        ]
        assert next(now) == told[-1]
        assert told[-1].revision == gone


def test_the_keys_of_a_lease_are_deleted_with_it(store: raftstate.Client) -> None:
    with store.lease(60) as lease:
        store.put("l", b"", lease=lease)
        lease.renew()
        status = lease.time_to_live(keys=True)
        assert (status.ttl_s, status.key_count, status.keys) == (60, 1, (b"l",))
        assert [each.id for each in store.leases()] == [lease.id]
        with pytest.raises(raftstate.FailedPreconditionError):
            store.lease(60, id=lease.id).grant()
        assert lease.revoke() == 1
        with pytest.raises(raftstate.LeaseNotFoundError):
            store.lease(id=lease.id).renew()
    assert store.get("l") is None


def test_locks_and_elections(store: raftstate.Client) -> None:
    with store.lock("nightly") as lock:
        assert store.txn().when(lock.held()).then(raftstate.Put("done", b"")).commit().succeeded
        token = lock.token
    with store.lock("nightly", timeout=5) as lock:
        assert lock.token > token
    with store.election("scheduler").campaign(b"host-7"):
        leader = store.election("scheduler").leader()
        assert leader is not None
        assert leader.value == b"host-7"


# ---- workflows


@pytest.mark.gate
def test_checkpoints_are_listed_restored_pruned_and_deleted(store: raftstate.Client) -> None:
    workflow = store.workflow("w")
    states = [{"turns": list(range(number))} for number in range(130)]
    made = [workflow.checkpoint(state, metadata=number) for number, state in enumerate(states)]
    assert workflow.list(5) == made[:-6:-1]
    for restored in (store.workflow("w").restore(), workflow.restore(revision=made[-1].revision)):
        assert restored is not None
        assert (restored.state, restored.checkpoint) == (states[-1], made[-1])
    old = workflow.restore(made[7].id)
    assert old is not None
    assert old.state == states[7]
    assert workflow.prune(3) == 127
    left = [workflow.restore(checkpoint.id) for checkpoint in workflow.list()]
    assert [restored and restored.state for restored in left] == states[:-4:-1]
    assert list(store.workflows()) == ["w"]
    workflow.delete()
    assert store.workflow("w").restore() is None
    assert list(store.workflows()) == []


@pytest.mark.gate
def test_a_checkpoint_stores_step_results_and_events_in_the_same_transaction(store: raftstate.Client) -> None:
    with store.workflow("w").claim() as run:
        for number in range(60):  # the last ones depend on many others, which their transactions compare
            run.checkpoint({"turns": list(range(number))})
        run.with_options(with_checkpoint=True).step("a", lambda: 1)
        events: list[NewEvent] = [{"type": "turn", "id": f"{number}"} for number in range(50)]
        made = run.checkpoint({"turns": list(range(60))}, tag="all", events=events)
        assert [step.revision for step in run.steps()] == [made.revision]
        assert [event.id for event in run.events.list()] == [event["id"] for event in events]


@pytest.mark.gate
def test_a_step_with_a_stored_result_is_not_repeated(store: raftstate.Client) -> None:
    done: list[str] = []

    def load(name: str) -> str:
        done.append(name)
        if name == "b" and done.count("b") == 1:
            raise OSError("no network")
        return name.upper()

    def work() -> list[str]:
        with store.workflow("w").claim() as run:
            return [run.step(f"load {name}", load, name) for name in "abc"]

    with pytest.raises(OSError, match="no network"):
        work()
    assert [work(), work()] == [["A", "B", "C"]] * 2
    assert done == ["a", "b", "b", "c"]


@pytest.mark.gate
def test_a_second_worker_takes_over_from_one_that_was_paused_for_longer_than_its_lease(
    url: str, store: raftstate.Client
) -> None:
    claimed, resumed = threading.Event(), threading.Event()
    refused: list[raftstate.ConflictError] = []

    async def paused() -> None:
        async with raftstate.connect_async(url) as own, own.workflow("w").claim(ttl=1) as run:
            assert await run.step("first", lambda: "old") == "old"
            claimed.set()
            resumed.wait(60)  # blocks the event loop, so nothing renews the lease
            for late in (run.step("third", lambda: "old"), run.checkpoint("old")):
                with pytest.raises(raftstate.ConflictError) as caught:
                    await late
                refused.append(caught.value)

    worker = threading.Thread(target=lambda: asyncio.run(paused()))
    worker.start()
    try:
        assert claimed.wait(60)
        with store.workflow("w").claim(timeout=30) as run:
            assert run.step("first", lambda: "new") == "old"
            assert run.step("second", lambda: "new") == "new"
            run.checkpoint("new")
            resumed.set()
            worker.join(60)
            run.checkpoint("newer")
    finally:
        resumed.set()
        worker.join(60)
    assert len(refused) == 2
    assert [step.name for step in store.workflow("w").steps()] == ["first", "second"]
    restored = store.workflow("w").restore()
    assert restored is not None
    assert (restored.state, len(store.workflow("w").list())) == ("newer", 2)


# ---- conversations


@pytest.mark.gate
async def test_messages_of_two_clients_are_stored_once_and_in_one_order(
    url: str, sync_store: raftstate.Client
) -> None:
    async with raftstate.connect_async(url) as one, raftstate.connect_async(url) as other:
        chats = [each.conversation("c") for each in (one, other)]
        made = await asyncio.gather(
            *(chat.append([number], id=f"m{number}") for number in range(20) for chat in chats)
        )
        messages = await chats[0].messages()
    assert [message.position for message in messages] == list(range(1, 21))
    assert sorted(message.content for message in messages) == [[number] for number in range(20)]
    assert {message.id: message for message in made} == {message.id: message for message in messages}


def test_an_erased_conversation_starts_again_at_position_one(store: raftstate.Client) -> None:
    chat = store.conversation("c")
    chat.append("secret", id="m1")
    assert list(store.conversations()) == ["c"]
    chat.erase()
    assert (chat.messages(), list(store.conversations())) == ([], [])
    assert store.conversation("c").append("new", id="m1").position == 1


@pytest.mark.gate
def test_a_conversation_is_answered_edited_forked_and_erased(store: raftstate.Client) -> None:
    chat = store.conversation("c", owner="ann")
    for number in range(60):
        chat.append(number, id=f"m{number}", pending=number == 3)
    assert [store.conversation(name).pending()[0].id for name in store.conversations(pending=True)] == ["m3"]
    chat.append("answer", answers="m3")
    assert chat.pending() == []
    chat.edit("m1", "edited")
    fork = chat.fork("d", after="m4")
    fork.append("other")
    assert list(store.conversations(owner="ann")) == ["c", "d"]
    assert chat.erase() == ["d"]
    assert fork.context(1_000) == [0, "edited", 2, 3, 4, "other"]
    assert fork.erase() == []
    assert [pair.key for pair in store.scan()] == []
