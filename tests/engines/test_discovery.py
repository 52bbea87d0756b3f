"""Registrations, keys with a TTL, mirrors and elections, on every engine."""

import asyncio
import gc
import weakref
from functools import partial

import anyio
import pytest

import raftstate
from raftstate._util.loop_calls import Call
from raftstate.client.coordination import lock_queue, registration
from raftstate.client.watch import stream
from raftstate.protocol import waiting
from tests.engines.lost_answers import intercept_next_commit, update_without_answer
from tests.models.engines import engines  # noqa: F401 - a fixture
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied
from tests.support.waiting import until, until_async

WITH_MIRRORS = [
    pytest.param("sqlite", marks=pytest.mark.sqlite),
    pytest.param("embedded", marks=pytest.mark.gate),
    pytest.param("encrypted", marks=pytest.mark.gate),
    pytest.param("process", marks=[pytest.mark.processes, pytest.mark.gate]),
    pytest.param("postgres", marks=ON_POSTGRES),
]
ETCD = pytest.param("etcd", marks=[pytest.mark.processes, pytest.mark.gate, needs_etcd])


@pytest.fixture(params=[*WITH_MIRRORS, ETCD])
def url(request, connect_options, tmp_path, monkeypatch):
    monkeypatch.setattr(registration, "POLL_S_MAX", 0.02)
    if request.param == "postgres":
        return request.getfixturevalue("postgres").new_url()
    if request.param == "encrypted":
        connect_options["keys"] = raftstate.Keyring(lambda name: bytes(range(32)), "k1")
        return f"embedded:{tmp_path}"
    return emptied(request.getfixturevalue("engines").url(request.param))


def test_a_registered_key_comes_back_with_its_latest_value(store, caplog):
    with store.watch("s") as watch:
        with store.register("s", b"1", ttl=600) as registered:
            assert registered.is_registered
            registered.update(b"2")
            store.delete("s")
            store.lease(id=until(lambda: store.get("s")).lease).revoke()
            until(lambda: store.get("s"))
        assert not registered.is_registered
        assert [watch.next(30).value for _ in range(7)] == [b"1", b"2", b"", b"2", b"", b"2", b""]
    until(lambda: caplog.messages.count("a registered key was lost key=b's'") == 2)
    with pytest.raises(raftstate.FailedPreconditionError, match="not entered"):
        registered.update(b"3")


def test_an_update_and_the_end_of_the_block_survive_a_lost_lease(store, monkeypatch):
    monkeypatch.setattr(registration, "POLL_S_MAX", 600)
    with store.register("s", b"1", ttl=600) as registered:
        store.lease(id=store.get("s").lease).revoke()
        registered.update(b"2")
        assert store.lease(id=store.get("s").lease).revoke() == 1


def test_two_registrations_of_one_key_do_not_fight(store):
    with store.register("s", b"old", ttl=600) as old:
        with store.register("s", b"new", ttl=600):
            until(lambda: not old.is_registered)
            assert store.get("s").version == 2
        assert until(lambda: store.get("s")).value == b"old"
        with store.register("s", b"new", ttl=600):
            old.close()
            assert store.get("s").value == b"new"
    assert store.get("s") is None


@pytest.mark.gate
def test_a_key_expires_unless_it_is_put_again(store):
    for key in "abc":
        store.put(key, b"1", ttl=1)
    store.put("a", b"2")
    store.put("b", b"2", ttl=86_400)
    until(lambda: store.get("c") is None)
    assert [(pair.key, pair.value) for pair in store.range("a", "d")] == [(b"a", b"2"), (b"b", b"2")]


def test_a_put_with_a_ttl_replaces_a_revoked_lease(store, url, connect_options):
    store.put("a", b"1", ttl=3_600)
    with raftstate.connect(url, **connect_options) as other:
        assert other.put("a", b"2", ttl=3_600, prev_kv=True).prev_kv.value == b"1"
        store.lease(id=store.get("a").lease).revoke()
        other.put("a", b"3", ttl=3_600)
    assert store.get("a").value == b"3"


def test_a_thread_waits_for_a_loss(store):
    lease = store.lease(3).grant()
    lease.keep_alive()
    store.lease(id=lease.id).revoke()
    assert isinstance(lease.wait_ended(30), raftstate.LeaseNotFoundError)
    leadership = store.election("e", ttl=600).campaign(b"")
    store.delete(leadership.key)
    assert isinstance(leadership.wait_lost(30), raftstate.LockLostError)


def test_an_observer_can_hear_that_nobody_leads(store):
    election = store.election("e", ttl=600)
    with election.observe(vacancies=True) as every, election.observe() as leaders:
        assert next(every) is None
        for name in (b"ann", b"bob"):
            with election.campaign(name):
                assert next(leaders).value == name
        assert [getattr(next(every), "value", None) for _ in range(4)] == [b"ann", None, b"bob", None]


@pytest.mark.parametrize("url", WITH_MIRRORS, indirect=True)
async def test_a_mirror_shows_a_revision_whole_that_arrives_in_parts(url, connect_options, monkeypatch):
    monkeypatch.setattr(stream, "DECODE_EVENTS", 1)
    async with raftstate.connect_async(url, **connect_options) as store, store.mirror("m/") as mirror:
        puts = store.txn().then(*(raftstate.Put(f"m/{n}", b"") for n in range(20)))
        for change, size in ((puts.commit, 20), (lambda: store.delete("m/", prefix=True), 0)):
            writing = asyncio.create_task(change())
            while len(mirror) != size:
                assert len(mirror) == 20 - size
                await asyncio.sleep(0)
            assert mirror.snapshot().revision >= (await writing).revision


@pytest.mark.parametrize("url", WITH_MIRRORS, indirect=True)
def test_a_thread_waits_for_a_change_of_a_mirror(store, monkeypatch):
    monkeypatch.setattr(waiting, "CONFIRM_S", 30)
    with store.mirror("m/") as mirror:
        before = mirror.snapshot()
        store.put("m/a", b"1")
        revision = mirror.wait_changed(before.revision, timeout=30)
        assert (before, mirror["a"]) == ({}, b"1")
        assert mirror.wait_changed(before.revision) >= revision
        store.put("other", b"1")
        for after in (revision, None):
            with pytest.raises(raftstate.WaitTimeoutError):
                mirror.wait_changed(after, timeout=0)
        store.delete("m/a")
        assert mirror.wait_changed(revision, timeout=0) > revision


def test_a_read_refuses_a_bound_that_it_would_ignore(store):
    for read in (store.get, partial(store.range, end="b"), partial(store.scan, end="b")):
        for consistency in ("local", "session"):
            with pytest.raises(raftstate.InvalidArgumentError, match='pass consistency="bounded"'):
                read("a", consistency=consistency, max_lag_ms=50)
        read("a", consistency="local")
        read("a", max_lag_ms=50)
        read("a", consistency="bounded", max_lag_ms=5_000)


class Upload(bytearray):
    """Unlike bytes, this can have a weak reference."""


REFUSED = {
    "too large": lambda store, upload: store.put("k", upload(9 << 20)),
    "a job": lambda store, upload: store.queue("q").add([upload(9 << 20)]),
    "no such lease": lambda store, upload: store.put("k", upload(9), lease=12_345),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_refused_value_is_freed_with_its_error(store, case):
    references = []

    def upload(size):
        value = Upload(size)
        references.append(weakref.ref(value))
        return value

    gc.disable()
    try:
        with pytest.raises(raftstate.RaftstateError):
            REFUSED[case](store, upload)
        store.put("later", b"")
        until(lambda: references[0]() is None)
    finally:
        gc.enable()


@pytest.mark.parametrize("url", WITH_MIRRORS, indirect=True)
def test_a_mirror_learns_without_asking_that_a_small_change_is_whole(store, monkeypatch):
    enqueue, sent = stream.Watcher._enqueue, []

    def recording(watcher, request):
        sent.append(request.WhichOneof("request"))
        enqueue(watcher, request)

    monkeypatch.setattr(stream.Watcher, "_enqueue", recording)
    with store.mirror("m/") as mirror:
        while "progress" not in sent:  # it has to ask once
            store.put("m/a", b"")
            mirror.sync(30)
        monkeypatch.setattr(stream.Watcher, "ask_for_progress", lambda _: None)
        for _ in range(100):  # the regular progress notes would take minutes for these
            mirror.wait_changed(store.put("m/a", b"").revision - 1)
        assert mirror.revision == store.get("m/a").mod_revision


HELD = {
    "registration": lambda store: store.register("k", b"", ttl=600),
    "lock": lambda store: store.lock("k", ttl=600),
    "leadership": lambda store: store.election("k", ttl=600).campaign(b""),
    "lease": lambda store: store.lease(600),
}


@pytest.mark.parametrize("url", WITH_MIRRORS[:1], indirect=True)
@pytest.mark.parametrize("kind", HELD)
def test_an_interrupt_just_after_the_entry_leaves_nothing_held(store, monkeypatch, kind):
    result = Call.result

    def interrupted(call):
        monkeypatch.setattr(Call, "result", result)
        result(call)
        raise KeyboardInterrupt

    before = len(store.leases())
    monkeypatch.setattr(Call, "result", interrupted)
    with pytest.raises(KeyboardInterrupt), HELD[kind](store):
        pass
    assert len(store.leases()) == before


async def test_a_registration_deletes_its_key_although_anyio_keeps_cancelling(url, connect_options):
    async with raftstate.connect_async(url, **connect_options) as store:
        with anyio.CancelScope() as scope:
            async with store.register("s", b"", ttl=600):
                scope.cancel()
                await anyio.sleep_forever()
    async with raftstate.connect_async(url, **connect_options) as store:
        assert await store.get("s") is None


@pytest.mark.parametrize("when", ["alone", "after another", "while the key is put back", "before another"])
async def test_a_registration_repeats_an_update_whose_outcome_is_unknown(
    url, connect_options, monkeypatch, when
):
    monkeypatch.setattr(registration, "POLL_S_MAX", 600)

    async def update_then_commit(commit):
        await update_without_answer(monkeypatch, registered, b"last")
        return await commit()

    async def commit_then_look(commit):
        result = await commit()
        await registered._restore()
        assert (await store.get("s")).value == b"last"
        return result

    async with (
        raftstate.connect_async(url, **connect_options) as store,
        store.register("s", b"first", ttl=600) as registered,
    ):
        await store.put("other", b"")
        if when == "while the key is put back":
            await store.delete("s")
            intercept_next_commit(monkeypatch, update_then_commit)
            await registered._restore()
        elif when == "before another":
            await update_without_answer(monkeypatch, registered, b"second")
            intercept_next_commit(monkeypatch, commit_then_look)
            await registered.update(b"last")
        else:
            if when == "after another":
                await update_without_answer(monkeypatch, registered, b"second", is_applied=True)
            await update_without_answer(monkeypatch, registered, b"last")
        await registered._restore()
        repaired = await store.get("s")
        await registered._restore()
        assert (repaired.value, await store.get("s")) == (b"last", repaired)


async def test_a_handover_in_a_long_queue_reads_only_its_head(url, connect_options, monkeypatch):
    monkeypatch.setattr(lock_queue, "LONG_QUEUE", 1)
    monkeypatch.setattr(lock_queue, "HEAD_KEYS", 3)
    read, sizes = lock_queue.LockQueue.read, []

    async def counted(*arguments, **options):
        pairs, revision = await read(*arguments, **options)
        sizes.append(len(pairs))
        return pairs, revision

    async with raftstate.connect_async(url, **connect_options) as store:
        await store.lock("a/b", ttl=600).acquire()  # its key lies among the others, and is older
        monkeypatch.setattr(lock_queue.LockQueue, "read", counted)
        waiters = []
        for _ in range(7):
            waiters.append(asyncio.create_task(store.lock("a", ttl=600).acquire()))
            await until_async(lambda: len(sizes) == len(waiters))
        waiters.pop(4).cancel()  # the next one is far from the head
        await until_async(lambda: len(sizes) == 8)
        while waiters:
            lock = await waiters.pop(0)
            assert not any(each.done() for each in waiters)
            await lock.release()
        assert sizes == [1, 2, 3, 4, 5, 6, 7, 6]


async def test_a_semaphore_gives_each_free_place_to_the_next_waiter(url, connect_options):
    async with raftstate.connect_async(url, **connect_options) as store:
        semaphore = store.semaphore("s", 2, ttl=600)
        stays, leaves = await semaphore.acquire(), await semaphore.acquire()
        waiters = []
        for number in range(4):
            waiters.append(asyncio.create_task(semaphore.acquire()))
            while len(await store.range(prefix="s/")) < number + 3:  # noqa: ASYNC110 - it polls the store
                await asyncio.sleep(0.005)
        with pytest.raises(raftstate.FailedPreconditionError, match="holds it as a semaphore of 2"):
            await store.semaphore("s", 3).acquire()
        while waiters:
            assert not any(each.done() for each in waiters)
            await leaves.release()
            leaves = await waiters.pop(0)
        assert await store.txn().when(stays.held(), leaves.held()).commit()
        await store.delete(stays.key)
        assert isinstance(await stays.wait_lost(), raftstate.LockLostError)
