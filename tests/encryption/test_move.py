"""Tests the move of a plain store to encryption."""

from __future__ import annotations

import threading

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.encryption import managing, migration
from raftstate.models.base.records import Records
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.operations import Erase, Get
from raftstate.protocol.wrapped_keys import REQUIRED
from raftstate.testing import JobDriver
from tests.encryption.conftest import data_keys, stored
from tests.encryption.objects import add_without_owner, fill, seen
from tests.models.older import Clock, older_workflow
from tests.models.queue.orders import order, pack
from tests.system.processes.erasing import files_with, until_erased

ANN, BOB = "ann@example.org", "bob@example.org"


def _init(store):
    return store._run(managing.init(store._async.encryption))


def _move(store):
    return store._run(migration.move(store._async, lambda _: None))


@pytest.mark.gate
def test_deleted_memories_are_not_learned_again_after_the_move(plain, store):
    (chat := plain.conversation("c", owner=ANN)).append("secret")
    plain.memory(ANN).learn_from(chat, lambda _: ["secret"])
    plain.memory(ANN).delete()
    _init(store)
    _move(store)
    fork = store.conversation("c").fork("f")
    assert store.memory(ANN).learn_from(fork, lambda _: ["secret"]) == []
    fork.append("more")
    with pytest.raises(raftstate.RaftstateError, match="forgotten"):
        store.memory(ANN).learn_from(fork, lambda _: (store.forget(ANN), ["more"])[1])
    assert list(store.memories()) == []


@pytest.mark.gate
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


@pytest.mark.gate
def test_lists_are_whole_while_a_store_moves(plain, store, other, raw):
    session_id = fill(plain, "hers", ANN, only_old=True)
    _init(store)
    store._run(migration._set_phase(store._async.encryption, "moving"))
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


@pytest.mark.gate
def test_the_index_of_workflows_and_the_timeouts_of_agents_move_to_their_owner(plain, store, other, raw):
    with pytest.raises(ValueError, match="secret"), plain.workflow("hers", owner=ANN, keep=3600).claim():
        raise ValueError("secret")
    plain.agent("hers", states={"on": {"go": "on"}}, timeouts={"on": (3600, "go")}, owner=ANN).declare()
    before = plain.recent_workflows(owner=ANN)
    _init(store)
    _move(store)
    assert b"example.org" not in stored(raw)
    assert {row.owner for row in other.scan() if b"hers" in row.key} == {ANN}
    assert other.recent_workflows(owner=ANN) == other.recent_workflows(outcome="failed") == before != []
    store.forget(ANN)
    assert not data_keys(raw)


@pytest.mark.gate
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
        store._run(migration.move(store._async, tell))
    finally:
        has_waited.set()
        worker.join()
    [count] = counts
    assert [each.content for each in store.conversation("c").messages(limit=100_000)] == [*range(count)]
    assert len(store.memory(ANN).recent(100_000)) == store.memory(ANN).count() == 30 + count
    assert store.queue("q").stats().done == 1
    store.forget(ANN)
    assert {key[:6] for key in data_keys(raw)} == {b"\x07queue"}


@pytest.mark.slow
def test_no_answer_that_is_kept_for_an_idle_client_holds_a_value_in_clear(plain, store, tmp_path):
    plain.put("a", b"secret of a")
    assert plain.txn().then(Get("a"), raftstate.Put("b", b"")).commit()[0].value == b"secret of a"
    assert files_with(tmp_path, b"secret of a")
    _init(store)
    until_erased(store, _move(store)[1])
    assert files_with(tmp_path, b"secret of a") == set()


@pytest.mark.gate
def test_a_store_is_called_encrypted_only_once_its_history_is_erased(plain, store, monkeypatch):
    execute = store._async._execute

    def dies_at_the_erase(operation, timeout, *, first=False):
        if isinstance(operation, Erase):
            raise raftstate.NoLeaderError("no leader")
        return execute(operation, timeout, first=first)

    plain.put("a", b"secret")
    _init(store)
    monkeypatch.setattr(store._async, "_execute", dies_at_the_erase)
    with pytest.raises(raftstate.NoLeaderError):
        _move(store)
    assert _init(store) == "moving"


@pytest.mark.slow
def test_a_move_does_not_wait_for_the_job_of_a_dead_worker(plain, store):
    def tell(progress):
        assert progress.passes < 5

    plain.queue("q").add("secret", id="j")
    rows = JobRows(plain._async, "q")
    job = plain._run(rows.stored("j"))
    assert plain._run(rows.move(job, replace(job, status="running", worker=77, tries=1)))
    _init(store)
    store._run(migration.move(store._async, tell))
    store.queue("q").work(lambda job: job.data, until_empty=True)
    assert store.queue("q").job("j").result() == "secret"


@pytest.mark.slow
def test_jobs_get_their_owner_s_key(plain, store):
    for id in "ab":
        plain.queue("q").add(id * 2_000, id=id, owner="ann", group="g")
    _init(store)
    _move(store)
    queue = store.queue("q")
    queue.add(id="c", owner="ann", group="g")
    assert [job.id for job in queue.jobs(owner="ann")] == ["a", "b", "c"]
    store.forget("ann")
    rows = queue._async._rows
    assert [rows.elements(row.key) for row in store.range(*rows.span()).kvs] == []


@pytest.mark.slow
def test_jobs_that_wait_go_on_after_a_move_and_get_their_owner_s_key(plain, store, raw):
    for id in ("goes on", "is forgotten"):
        plain.queue("orders").add({"items": ["book"]}, id=id, owner=ANN).send("approval", True, id="m")
    JobDriver().run({plain.queue("orders"): order}, skip=0)
    _init(store)
    _move(store)
    orders, packing = store.queue("orders"), store.queue("packing")
    assert len(list(orders.jobs(waiting_for="children", owner=ANN))) == 2
    JobDriver().run({orders: order, packing: pack}, skip=0)
    orders.job("goes on").wake()
    JobDriver().run({orders: order}, skip=0)
    assert orders.job("goes on").result(0) == "a box with a book"
    store.forget(ANN)
    assert data_keys(raw) == set()


def test_a_value_that_arrives_while_an_empty_store_gets_its_keys_stays_readable(plain, store, monkeypatch):
    is_empty = store._async.encryption.is_empty

    async def then_written(timeout):
        found = await is_empty(timeout)
        await plain._async.put("a", b"1")
        return found

    monkeypatch.setattr(store._async.encryption, "is_empty", then_written)
    assert (_init(store), store.get("a").value) == ("announced", b"1")


@pytest.mark.slow
def test_a_restore_into_the_moved_store_says_that_it_wrote_values_in_clear(url, plain, store, tmp_path, run):
    plain.put("a", b"1")
    assert run("backup", tmp_path / "backup", "--url", url).code == 0
    _init(store)
    _move(store)
    store.delete("a")
    done = run("restore", tmp_path / "backup", "--into", url, "--prefix", "a")
    assert b"`raftstate keys init --move`" in done.out
    _move(store)
    assert store.get("a").value == b"1"


@pytest.mark.slow
def test_upkeep_keeps_the_lists_of_jobs_that_it_cannot_read(plain, store, raw):
    """Without the keys it can't read any job. With them, it can't read those that were restored in clear."""
    rows = plain.queue("q")._async._rows
    for id in ("ready", "delayed"):
        old = JobRecord(id, data=b"\xc0", due_ms=int(id == "delayed"), is_restricted=True)
        plain._run(rows.commit(Records.change(rows, None, old)))
    in_clear = list(plain.scan())
    plain.delete("", prefix=True)
    _init(store)
    _move(store)
    for row in in_clear:  # as a restore by 0.8.0 writes them
        raw.put(row.key, row.value, needs=REQUIRED)
    before = data_keys(raw)
    with pytest.raises(raftstate.ConfigError, match="without keys"):
        plain.upkeep()
    store.upkeep()
    assert data_keys(raw) == before
    _move(store)
    store.queue("q").work(lambda job: job.id, until_empty=True)
    assert sorted(job.result(0) for job in store.queue("q").jobs()) == ["delayed", "ready"]


def test_keys_without_a_common_beginning_are_written_at_the_same_time(plain, store, raw):
    plain.put_many((f"{number * 7919:x}"[::-1], b"") for number in range(100))
    _init(store)
    [before] = raw.status()
    _move(store)
    [after] = raw.status()
    assert after.applied_index - before.applied_index < 60


@pytest.mark.slow
def test_a_fork_loses_the_summary_that_it_has_copied_from_a_forgotten_owner(plain, store):
    hers = plain.conversation("hers", owner=ANN)
    hers.append("her words")
    hers.summarize("about her words", upto=1)
    his = hers.fork("his", owner=BOB)
    his.append("his words")
    his.summarize("about him", upto=2)
    _init(store)
    _move(store)
    store.forget(ANN)
    assert [row.key for row in store.scan() if b"her words" in row.value] == []
    assert store.conversation("his").summary().text == "about him"


@pytest.mark.slow
@pytest.mark.parametrize(("forgotten", "kept"), [(ANN, BOB), (BOB, ANN)])
def test_what_forks_of_two_owners_share_is_not_forgotten_with_one_of_them(plain, store, forgotten, kept):
    first = plain.conversation("first")
    first.append("shared")
    for owner in (ANN, BOB):
        first.fork(owner, owner=owner)
    first.erase()
    _init(store)
    _move(store)
    store.forget(forgotten)
    assert [each.content for each in store.conversation(kept).messages()] == ["shared"]


@pytest.mark.gate
def test_a_move_does_not_shorten_the_life_of_what_was_written_without_its_stamp(plain, store, monkeypatch):
    clock = Clock(monkeypatch)
    plain.workflow("w", keep=100).checkpoint(1)
    clock.tick(90)
    plain._run(older_workflow(plain._async, "w").checkpoint(2))
    _init(store)
    _move(store)
    clock.tick(90)
    assert store.workflow("w").restore().state == 2
    clock.tick(20)
    store.upkeep()  # restarts `keep` once, if the move happened to write the stamp before another row
    clock.tick(101)
    assert store.workflow("w").restore() is None


@pytest.mark.gate
@pytest.mark.case(203)
def test_jobs_that_run_while_a_store_moves_get_their_owner_s_key(plain, store, raw):
    def work(job):
        job.log("secret")
        return job.step("one", lambda: "secret")

    plain.queue("q").add("secret" * 500, id="a", owner=ANN, group="g")
    _init(store)
    store._run(migration._set_phase(store._async.encryption, "moving"))
    queue = store.queue("q")
    queue.work(work, ttl=600, until_empty=True)
    _move(store)
    results = [job.result() for job in queue.jobs(owner=ANN)]
    store.forget(ANN)
    assert data_keys(raw) == set()
    assert results == ["secret"]


@pytest.mark.gate
def test_an_owner_s_jobs_and_groups_are_whole_while_a_store_moves(plain, store):
    plain.queue("q").add(id="a", owner=ANN, group="g")
    _init(store)
    store._run(migration._set_phase(store._async.encryption, "moving"))
    queue = store.queue("q")
    with pytest.raises(raftstate.InvalidArgumentError, match="another owner"):
        queue.add(id="b", owner=BOB, group="g")
    queue.add(id="b", owner=ANN, group="g")
    assert [job.id for job in queue.jobs(owner=ANN)] == ["a", "b"]
    assert queue.job("a").cancel()
    assert queue.job("a").retry()


@pytest.mark.gate
def test_a_move_ends_although_list_rows_of_a_job_are_stale(plain, store, raw):
    def tell(progress):
        assert progress.passes < 5

    plain.queue("q").add("secret", id="j", owner=ANN)
    plain.delete(JobRows(plain._async, "q").key_of("j"))  # it knows none of the job's lists
    _init(store)
    store._run(migration.move(store._async, tell))
    store.forget(ANN)
    assert not [row.key for row in store.scan() if b"secret" in row.value]


@pytest.mark.gate
def test_the_lives_of_workflows_keep_their_numbers_and_owners(plain, store, raw):
    def key_of(client, name):
        keys = []
        with pytest.raises(ZeroDivisionError), client.workflow(name, owner=ANN).claim() as run:
            run.step("pay", lambda: keys.append(raftstate.idempotency_key()) or 1 / 0)
        return keys

    first = {name: key_of(plain, name) for name in ("second", "deleted", "forgotten")}
    for name in first:
        plain.workflow(name).delete()
    second = key_of(plain, "second")
    _init(store)
    _move(store)
    assert key_of(store, "second") == second
    assert key_of(store, "deleted") != first["deleted"]
    store.workflow("second").delete()
    store.forget(ANN)
    assert not raw.range(prefix=b"\x07workflow").kvs
