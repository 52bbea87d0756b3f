"""A wrong clock costs no data, in any model. Each call is a new client's first, which knows no clock yet."""

from __future__ import annotations

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

import raftstate
from raftstate import ClockOffsetError
from raftstate.models.base import records
from raftstate.models.maintenance.cache_rows import CacheEntry, CacheRows
from raftstate.protocol.clocks import OFFSET_VARIABLE, without_deadlines
from tests.models.catalog import MODELS, SECRET, Model
from tests.models.engines import Engines, engines  # noqa: F401 - a fixture
from tests.support.clocks import DAY_S, YEAR_S
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.gate, pytest.mark.in_clear]
KEEP = {"keep": 90 * DAY_S}


def do_job(store, name, owner, **keep):
    queue = store.queue("q", **keep)
    queue.add(SECRET, id=name, owner=owner)
    queue.work(lambda job: None, until_empty=True)


KEPT = MODELS | {"queue": MODELS["queue"]._replace(write=do_job)}  # only a job that has ended expires
each_model = pytest.mark.parametrize("model", KEPT.values(), ids=KEPT)
WITHOUT_SESSIONS = {name: model for name, model in KEPT.items() if name != "web_session"}


@pytest.fixture(autouse=True)
def _without_limit(monkeypatch):
    """Data must be safe even so. The tests of the default remove the variable again."""
    monkeypatch.setenv(OFFSET_VARIABLE, "inf")


@pytest.fixture
def url(request, engines):  # noqa: F811
    kind = getattr(request, "param", "process")
    return request.getfixturevalue("postgres").new_url() if kind == "postgres" else emptied(engines.url(kind))


@pytest.fixture
def call(url, wrong_clock):
    """Calls a function with a new client, on a machine whose clock is ahead by some seconds."""

    def call(ahead_s, function, *args, **named):
        with wrong_clock.shifted(ahead_s), raftstate.connect(url, timeout=60) as store:
            return function(store, *args, **named)

    return call


def names(store, model: Model):
    return sorted(model.names(store, owner="ann"))


def upkeep(store):
    return sum(store.upkeep().values())


@each_model
def test_a_fast_clock_deletes_and_hides_nothing(call, model):
    call(0, model.write, "a", "ann", **KEEP)
    for name in "bcd":  # new things clear expired ones
        call(YEAR_S, model.write, name, "ann", **KEEP)
    assert call(YEAR_S, upkeep) == 0
    assert call(YEAR_S, names, model) == call(0, names, model) == ["a", "b", "c", "d"]
    assert call(YEAR_S, model.read, "a", "ann") is not None


@pytest.mark.parametrize("model", WITHOUT_SESSIONS.values(), ids=WITHOUT_SESSIONS)
def test_what_a_slow_clock_writes_is_kept_for_its_whole_time(call, model):
    call(-50 * YEAR_S, model.write, "a", "ann", **KEEP)
    call(0, model.write, "b", "ann", **KEEP)
    call(-50 * YEAR_S, model.write, "b", "ann", **KEEP)
    assert call(0, upkeep) == 0
    assert call(0, names, model) == ["a", "b"]


@each_model
def test_things_still_expire_when_both_clocks_say_so(call, model):
    call(0, model.write, "a", "ann", keep=0.001)
    time.sleep(1.1)  # the store's time is known to a second
    call(YEAR_S, upkeep)
    assert call(-YEAR_S, names, model) == []


@each_model
def test_forgetting_waits_for_no_clock(call, model, monkeypatch):
    monkeypatch.delenv(OFFSET_VARIABLE)
    call(0, model.write, "a", "ann", **KEEP)
    assert call(YEAR_S, lambda store: store.forget("ann", plain=True)).rows == 1
    assert call(0, names, model) == []


def test_a_fast_clock_overwrites_nothing_as_expired(call):
    def write(store, text):
        store.conversation("c", **KEEP).append(text)
        with store.file("f", "a", **KEEP) as file:
            file.write(text)
        with store.workflow("w", **KEEP).claim() as run:
            step = run.step("charge", lambda: text)
        store.agent("g", states={"on": {"go": "on"}}, **KEEP).send("go")
        memory = store.memory("ann", **KEEP).add("likes tea")
        job = store.queue("q", **KEEP).add(text, id="j")
        store.queue("q", **KEEP).work(lambda job: None, until_empty=True)
        with store.file("f") as file:
            lengths = store.conversation("c").length(), len(store.agent("g").history()), memory.times
            return (*lengths, file.read(), step, job.data)

    call(0, write, "a")
    assert call(YEAR_S, write, "b") == (2, 2, 2, "ab", "a", "a")


def test_a_fast_clock_prunes_no_fresh_checkpoint(call, monkeypatch):
    def prune(store):
        workflow = store.workflow("w")
        workflow._async._clock = lambda: datetime.fromtimestamp(time.time(), UTC)
        return workflow.prune(older_than=30 * DAY_S)

    for number in range(3):
        call(0, lambda store, number: store.workflow("w").checkpoint(number), number)
    assert call(YEAR_S, prune) == 0


def test_a_fast_clock_deletes_a_session_and_a_cached_value_that_it_takes_for_ended(call):
    def begin(store):
        entry = CacheEntry("k", records.now_ms() + 60_000)
        store._run(CacheRows(store._async).update("k", lambda _: entry))
        with store.session(keep=60) as session:
            session["user"] = "ann"
        return session.id

    def end(store, id):
        store._run(CacheRows(store._async).delete_many(["k"]))
        store.session(id).delete()

    call(YEAR_S, end, call(0, begin))
    assert call(0, lambda store: store.range().kvs) == ()


def test_a_job_that_is_not_kept_can_be_added_again_at_once(call):
    def run_twice(store, id):
        queue, runs = store.queue("q", keep=0), []
        for number in range(2):
            queue.add(number, id=id)
            queue.work(lambda job: runs.append(job.data), until_empty=True)
        return runs

    assert call(YEAR_S, run_twice, "a") == call(-YEAR_S, run_twice, "b") == [0, 1]


def test_a_session_is_valid_no_longer_because_the_store_s_clock_is_wrong(call):
    def begin(store):
        with store.session(keep=60) as session:
            session["user"] = "ann"
        return session.id

    def user(store, id):
        with store.session(id) as session:
            return session.get("user")

    for wrong_s in (YEAR_S, -YEAR_S):
        id = call(wrong_s, begin)
        assert call(wrong_s + 120, user, id) is None
        assert call(wrong_s, user, id) == "ann"


def test_export_and_import_with_a_fast_clock_leave_nothing_out(call, url, wrong_clock, run, tmp_path):
    for model in KEPT.values():
        call(0, model.write, "a", "ann", **KEEP)
    file = tmp_path / "all.jsonl"
    with wrong_clock.shifted(YEAR_S):
        assert run("export", file, "--url", url).code == 0
        emptied(url)
        counts = json.loads(run("import", file, "--url", url, "--json").out)
    assert sum(each["expired"] for each in counts.values()) == 0
    assert {name: call(0, names, model) for name, model in KEPT.items()} == {name: ["a"] for name in KEPT}


def test_a_fast_clock_leaves_the_marks_of_commits_in_flight(call):
    call(0, lambda store: store.together(lambda t: t.put("a", b"")))
    call(YEAR_S, lambda store: store.together(lambda t: t.put("b", b"")))
    assert call(0, lambda store: store.range(prefix=b"\x07together\x00").count) == 2


def test_a_clock_that_is_set_right_between_two_readings_expires_nothing(sync_store, wrong_clock, monkeypatch):
    def now_ms():
        time_ms, wrong_clock.ahead_s = time.time_ns() // 1_000_000, 0
        return time_ms

    sync_store.upkeep()
    wrong_clock.ahead_s = YEAR_S
    monkeypatch.setattr(records, "now_ms", now_ms)
    assert records.earlier_ms(sync_store._async) <= now_ms()


def test_a_message_from_a_fast_clock_delays_no_job(call):
    def work(store):
        store.queue("q").work(lambda job: job.receive("renamed by a deploy"), until_empty=True)

    call(0, lambda store: store.queue("q").add(id="j"))
    call(0, work)
    call(YEAR_S, lambda store: store.queue("q").job("j").send("go", 1))
    assert call(0, lambda store: store.queue("q").job("j").due_at) <= datetime.now(UTC) + timedelta(minutes=1)


def test_a_jump_of_the_clock_counts_at_once(sync_store, wrong_clock):
    sync_store.conversation("c", **KEEP).append("hello")
    with wrong_clock.shifted(YEAR_S):
        assert upkeep(sync_store) == 0
    with wrong_clock.shifted(-YEAR_S):
        sync_store.conversation("c").append("again")
    assert sync_store.conversation("c").length() == 2


@pytest.mark.parametrize(
    "url",
    ["process", pytest.param("etcd", marks=needs_etcd), pytest.param("postgres", marks=ON_POSTGRES)],
    indirect=True,
)
def test_each_engine_with_a_clock_warns_once_and_doctor_warns_too(call, url, wrong_clock, run, caplog):
    def warnings():
        checks = json.loads(run("doctor", "--url", url, "--json").out)["checks"]
        return [
            each["advice"]
            for each in checks
            if (each["check"], each["verdict"]) == ("wall clocks", "warning")
        ]

    call(0, KEPT["conversation"].write, "a", "ann", **KEEP)
    call(240, KEPT["conversation"].write, "a", "ann")
    call(YEAR_S, lambda store: store.put("plain", b""))
    assert (caplog.messages, warnings()) == ([], [])
    assert call(YEAR_S, upkeep) == 0
    [warning] = caplog.messages
    assert "ahead of the store's" in warning
    with wrong_clock.shifted(YEAR_S):
        [advice] = warnings()
    assert "time service" in advice


# ---- with the default limit


@each_model
@pytest.mark.parametrize("ahead_s", [YEAR_S, -600])
def test_a_wrong_clock_stops_writes_but_no_reads(call, model, ahead_s, monkeypatch):
    monkeypatch.delenv(OFFSET_VARIABLE)
    call(0, model.write, "a", "ann", **KEEP)
    with pytest.raises(
        ClockOffsetError, match="RAFTSTATE_MAX_CLOCK_OFFSET allows 300 s; nothing was written"
    ):
        call(ahead_s, model.write, "b", "ann", **KEEP)
    assert call(ahead_s, model.read, "a", "ann") is not None
    assert call(ahead_s, names, model) == call(0, names, model) == ["a"]


def test_plain_keys_locks_searches_and_logouts_go_on(call, monkeypatch):
    def go_on(store):
        store.put(b"\x07\x01", b"", ttl=5)
        store.together(lambda t: t.put("a", b""))
        with store.lock("l"):
            assert [each.text for each in store.memory("ann").search("tea")] == ["likes tea"]
        assert store.agent("g").state() == "asking"
        [session] = store.sessions()
        session.delete()

    call(0, lambda store: store.memory("ann", **KEEP).add("likes tea"))
    states = {"asking": {"late": "over"}, "over": {}}
    call(0, lambda store: store.agent("g", states=states, timeouts={"asking": (DAY_S, "late")}).declare())
    call(0, KEPT["web_session"].write, "a", "ann", **KEEP)
    monkeypatch.delenv(OFFSET_VARIABLE)
    call(30 * DAY_S, go_on)
    assert call(0, lambda store: list(store.sessions())) == []


def test_a_visitor_can_read_a_session_and_log_out(call, monkeypatch):
    def visit(store, id, change):
        with store.session(id, keep=3_600) as session:
            user = session.get("user")
            change(session)
        return user, session.id

    _, id = call(0, visit, None, lambda session: session.update(user="ann"))
    monkeypatch.delenv(OFFSET_VARIABLE)
    assert call(600, visit, id, len) == ("ann", id)
    with pytest.raises(ClockOffsetError):
        call(600, visit, id, lambda session: session.update(cart=1))
    call(600, visit, id, lambda session: session.clear())
    assert call(0, visit, id, len)[0] is None


@pytest.mark.parametrize("when", ["at once", "at the end", "with a checkpoint"])
def test_a_step_of_a_workflow_that_has_run_is_stored(url, wrong_clock, monkeypatch, when):
    def charge():
        charges.append(1)
        wrong_clock.ahead_s = YEAR_S if len(charges) == 1 else 0

    charges = []
    monkeypatch.delenv(OFFSET_VARIABLE)
    with raftstate.connect(url, timeout=60) as store:
        for _ in range(2):
            wrong_clock.ahead_s = 0
            with suppress(ClockOffsetError), store.workflow("w").claim() as run:
                run.with_options(with_checkpoint=when != "at once").step("charge", charge)
                if when == "with a checkpoint":
                    run.checkpoint("charged")
    assert charges == [1]


def test_a_checkpoint_that_passes_the_limit_makes_nothing_look_old(url, wrong_clock, monkeypatch):
    clock = SimpleNamespace(now=lambda zone: datetime.fromtimestamp(time.time(), zone))
    monkeypatch.setattr("raftstate.models.workflow.states.datetime", clock)
    monkeypatch.delenv(OFFSET_VARIABLE)
    with raftstate.connect(url, timeout=60) as store, store.workflow("w").claim() as run:
        for number, ahead_s in enumerate([0, -YEAR_S, -YEAR_S, 0]):
            wrong_clock.ahead_s = ahead_s
            run.with_options(with_checkpoint=True).step(f"step {number}", int)
            run.checkpoint(number)
        assert run.prune(older_than=DAY_S) == 0


@pytest.mark.parametrize("when", ["at its end", "in a thread of a step", "beside it"])
def test_a_job_that_has_done_its_work_is_done(url, wrong_clock, monkeypatch, when):
    def write():
        wrong_clock.ahead_s = 0 if effects else YEAR_S
        effects.append("wrote")
        try:
            with ThreadPoolExecutor() as threads:
                threads.submit(store.conversation("c").append, "hello").result()
        finally:
            wrong_clock.ahead_s = 0

    def pay(job):
        if when == "in a thread of a step":
            try:
                job.step("write", write)
            except Exception:
                effects.append("refunded")
                raise
        effects.append("paid")
        if when == "at its end":
            wrong_clock.ahead_s = YEAR_S
        elif when == "beside it":  # the claim of another job is refused
            wrong_clock.ahead_s = YEAR_S
            with raftstate.connect(url, timeout=60) as other, without_deadlines():
                other.queue("q").add(id="other")
            until(lambda: job._async._run.claim.has_lost_lease)
            wrong_clock.ahead_s = 0

    effects = []
    monkeypatch.delenv(OFFSET_VARIABLE)
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=0)
        job = queue.add(id="j")
        with queue.worker(lambda job: pay(job) if job.id == "j" else None, threads=2):
            job.result(timeout=60)
    assert [each for each in effects if each != "wrote"] == ["paid"]


async def test_a_cancelled_job_does_not_end_while_a_wrong_clock_has_stopped_a_refund(
    url, wrong_clock, monkeypatch
):
    async def branch(job, name):
        try:
            await job.receive(raftstate.Topic(name, str))
        except raftstate.JobCancelled:
            if name == "card" and not effects:
                await has_returned.wait()
                effects.append("jumped")
                wrong_clock.ahead_s = YEAR_S
            try:
                await job.step(f"refund {name}", refund, name)
            finally:
                wrong_clock.ahead_s = 0
            raise

    async def refund(name: str) -> None:
        refunds.append(name)

    @raftstate.job(cancel_scope="job")
    async def order(job: raftstate.AsyncJobContext) -> None:
        with suppress(raftstate.JobCancelled):
            await asyncio.gather(branch(job, "room"), branch(job, "card"))
        has_returned.set()

    effects, refunds, has_returned = [], [], asyncio.Event()
    monkeypatch.delenv(OFFSET_VARIABLE)
    async with raftstate.connect_async(url, timeout=60) as store:
        job = await store.queue(order).add()
        await store.work(order, until_empty=True)
        await job.cancel(tidy=True)
        await store.work(order, until_empty=True)
    assert (effects, sorted(refunds)) == (["jumped"], ["card", "room"])


@pytest.mark.parametrize("url", [pytest.param("postgres", marks=ON_POSTGRES)], indirect=True)
def test_a_commit_of_the_application_knows_both_clocks(call, postgres, monkeypatch):
    psycopg = pytest.importorskip("psycopg")

    def say(store):
        with psycopg.connect(postgres.database_url) as app:
            store.together(lambda t: t.conversation("c", **KEEP).append("hello"), connection=app)

    for ahead_s in (0, YEAR_S, -YEAR_S):
        call(ahead_s, say)
    monkeypatch.delenv(OFFSET_VARIABLE)
    with pytest.raises(ClockOffsetError):
        call(YEAR_S, say)
    assert call(0, lambda store: store.conversation("c").length()) == 3


@pytest.mark.parametrize("value", ["5m", "0", "-1", "nan"])
def test_a_bad_setting_is_named(value, monkeypatch, tmp_path):
    monkeypatch.setenv(OFFSET_VARIABLE, value)
    with pytest.raises(raftstate.ConfigError, match=f"{OFFSET_VARIABLE} must be a number of seconds"):
        raftstate.connect(f"sqlite:///{tmp_path / 'store.db'}")


@pytest.mark.parametrize("tool", ["freezegun", "time_machine"])
def test_a_test_s_fake_time_is_no_wrong_clock(call, tool, monkeypatch, caplog):
    module = pytest.importorskip(tool)
    monkeypatch.undo()

    def at(year):
        moment = datetime(year, 1, 1, tzinfo=UTC)
        return module.freeze_time(moment, real_asyncio=True) if tool == "freezegun" else module.travel(moment)

    with at(2001):
        call(0, KEPT["conversation"].write, "a", "ann", **KEEP)
        assert call(0, names, KEPT["conversation"]) == ["a"]
    with at(2002):
        assert call(0, upkeep) == 1
    assert caplog.messages == []
