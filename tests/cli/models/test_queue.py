"""The commands for queues."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

import raftstate
from raftstate.cli.models.queue import changes
from raftstate.models.base import records
from raftstate.testing import JobDriver
from tests.support.commands import Run
from tests.ui.subscriptions import fire_now, renew

MODULE = """
def send(job):
    job.log("dialling")
    job.progress(0.5)
    return 10 // job.data

def send_to(address, text):
    return address, text
"""


@pytest.fixture
def _worked(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """A queue `send` with a job that is done, a dead one and a delayed one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("RAFTSTATE_URL", f"embedded:{tmp_path / 'store'}")
    Path("senders.py").write_text(MODULE)
    with raftstate.connect(timeout=60) as store:
        store.queue("send").add(5, id="good")
        store.queue("send").add(0, id="bad")
    assert run("queue", "work", "senders:send", "--retries", 0, "--ttl", 60, "--until-empty").code == 0
    with raftstate.connect(timeout=60) as store:
        store.queue("send").add(1, id="later", delay=3_600)


def lines(run: Run, *arguments: object) -> list[dict[str, object]]:
    return [json.loads(line) for line in run("queue", *arguments, "--json").out.splitlines()]


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_queues_and_jobs_are_shown(run: Run) -> None:
    [queue] = lines(run, "list")
    assert [queue[name] for name in ("name", "waiting", "delayed", "done", "dead")] == ["send", 0, 1, 1, 1]
    assert run("queue", "list").out.splitlines()[1].split()[:6] == b"send 0 1 0 1 1".split()
    assert run("queue", "list").out.split()[-4:] == b"1 due time 1".split()
    assert [(job["id"], job["status"]) for job in lines(run, "show", "send")] == [
        ("later", "waiting"),
        ("good", "done"),
        ("bad", "dead"),
    ]
    assert b"ZeroDivisionError" in run("queue", "show", "send", "--status", "dead").out
    [good] = lines(run, "show", "send", "good")
    assert (good["result"], good["progress"], good["log"][0]["message"]) == (2, 0.5, "dialling")
    assert b"return 10 // job.data" in run("queue", "show", "send", "bad").out
    assert b'raftstate_queue_jobs{queue="send",status="dead"} 1.0' in run("queue", "metrics").out
    assert json.loads(run("upkeep", "--json").out)["jobs"] == 0


@pytest.mark.usefixtures("_worked")
def test_jobs_are_retried_and_cancelled(run: Run) -> None:
    assert lines(run, "retry", "send", "--dead") == [{"retried": ["bad"], "skipped": {}}]
    refused = run("queue", "cancel", "send", "later", "good", "--no-tidy")
    assert refused[:2] == (1, b"cancelled 1 job\n")
    assert refused.err.splitlines() == [
        "raftstate: --no-tidy undoes nothing, so check the finished steps (raftstate queue timeline)",
        "raftstate: job 'good' was not cancelled: it is done",
    ]
    assert "undo" not in run("queue", "cancel", "send", "later", "--tidy").err
    assert [job["id"] for job in lines(run, "show", "send", "--status", "waiting")] == ["bad"]


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_a_worker_is_told_how_long_dead_jobs_stay(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert lines(run, "retry", "send", "--dead") == [{"retried": ["bad"], "skipped": {}}]
    assert lines(run, "retry", "send", "--dead") == [{"retried": [], "skipped": {}}]
    assert run("queue", "cancel", "send", "later").code == 0
    options = ("--retries", 0, "--keep-dead", 3_600, "--ttl", 60, "--until-empty")
    assert "--queue names another" in run("queue", "work", "senders:send", *options).err
    later_ms = records.now_ms() + 7_200_000
    monkeypatch.setattr(records, "now_ms", lambda: later_ms)
    assert json.loads(run("upkeep", "--json").out)["jobs"] == 1
    assert lines(run, "show", "send", "--status", "dead") == []


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_mistakes_are_named(run: Run) -> None:
    for arguments, code, says in (
        (["show", "sned"], 1, "there is no queue 'sned'"),
        (["cancel", "send", "god"], 1, "queue 'send' has no job 'god'"),
        (["retry", "send"], 2, "or --dead"),
        (["work", "senders"], 2, "give MODULE:FUNCTION"),
        (["work", "senders.py:send"], 2, "there is no module 'senders.py'"),
        (["work", "shop/senders.py:send"], 2, "as in an import: shop.senders:send"),
        (["work", "snders:send"], 2, "check the name"),
        (["work", "senders:sned"], 2, "has no function 'sned'; did you mean 'send'?"),
        (["work", "senders:send_to", "--until-empty"], 2, "must take one argument"),
        (["retry", "sned", "--dead"], 1, "there is no queue 'sned'"),
    ):
        result = run("queue", *arguments)
        assert (result.code, says in result.err) == (code, True), result


@pytest.mark.slow
@pytest.mark.usefixtures("_worked")
def test_limits_pauses_and_changes_in_bulk(run: Run) -> None:
    assert run("queue", "limits", "send", "--limit", 3, "--rate", "10/60").code == 0
    assert run("queue", "pause", "send").code == 0
    [limits] = lines(run, "limits", "send", "--fair")
    assert (limits["limit"], limits["rate"], limits["fair"], limits["paused"]) == (3, [10, 60], True, True)
    assert run("queue", "resume", "send").code == 0
    assert not any(lines(run, "limits", "send", "--clear")[0].values())
    assert run("queue", "limits", "send", "--rate", "often").code == 2
    assert [job["id"] for job in lines(run, "show", "send", "--status", "delayed")] == ["later"]
    assert lines(run, "wake", "send", "later") == [{"woken": ["later"]}]
    assert lines(run, "cancel", "send", "--status", "waiting")[0]["count"] == 1
    assert [each["outcome"] for each in lines(run, "show", "send", "bad")[0]["attempts"]] == ["failed"]


@pytest.mark.slow
def test_a_waiting_job_is_shown_answered_and_cancelled(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("RAFTSTATE_URL", f"embedded:{tmp_path / 'store'}")
    work = "queue", "work", "tests.models.queue.orders:ask", "--ttl", 60, "--until-empty"
    with raftstate.connect(timeout=60) as store:
        for id in ("a", "b"):
            store.queue("ask").add(id=id)
        assert run(*work).code == 0
        asking = lines(run, "show", "ask", "--waiting-for", "question")
        assert [(job["id"], job["waiting_for"][0]["question"]) for job in asking] == [
            ("a", "Who?"),
            ("b", "Who?"),
        ]
        assert b'waits for   message name: "Who?"' in run("queue", "show", "ask", "a").out
        assert b"waits for" in run("queue", "show", "ask", "--topic", "name").out
        assert run("queue", "send", "ask", "a", "name", "ann").code == 2
        mistyped = run("queue", "send", "ask", "a", "nmae", "1")
        assert (mistyped.code, "waits for 'name', not for 'nmae'" in mistyped.err) == (0, True)
        send = "send", "ask", "a", "name", '"ann"', "--message-id", "m"
        assert lines(run, *send) + lines(run, *send) == [{"new": True}, {"new": False}]
        cancelled = run("queue", "cancel", "ask", "b")
        assert (cancelled.code, "once a worker has run" in cancelled.out.decode()) == (0, True)
        assert run(*work).code == 0
    told = {
        id: [(each["kind"], each["status"], each["result"]) for each in lines(run, "timeline", "ask", id)]
        for id in "ab"
    }
    assert told == {
        "a": [("wait", "done", "ann"), ("try", "done", None), ("message", "unread", 1)],
        "b": [("wait", "cancelled", None), ("cancel", "done", None), ("try", "cancelled", None)],
    }
    assert b'"ann"' in run("queue", "timeline", "ask", "a").out


@pytest.mark.slow
@pytest.mark.usefixtures("_worked")
def test_jobs_are_added_and_listed_by_pages(run: Run) -> None:
    added = ("add", "send", '{"to": "ann"}', "--id", "a", "--owner", "ann", "--priority", 3, "--group", "g")
    assert [lines(run, *added)[0]["new"] for _ in range(2)] == [True, False]
    assert lines(run, "add", "send", "--id", "s", "--cron", "@daily")[0]["status"] == "scheduled"
    assert [run("queue", "add", "send", *wrong).code for wrong in (["ann"], ["--zone", "UTC"])] == [2, 2]
    _, job = lines(run, "show", "send", "--limit", 2)
    assert [job[name] for name in ("data", "owner", "priority", "group")] == [{"to": "ann"}, "ann", 3, "g"]
    assert [it["id"] for it in lines(run, "show", "send", "--after", job["cursor"])] == [
        "later",
        "good",
        "bad",
    ]


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_add_points_out_mistakes(run: Run) -> None:
    added = run("queue", "add", "sned")
    assert added.code == 0
    assert "queue 'sned' has no worker" in added.err
    with raftstate.connect(timeout=60) as store, store.queue("served").worker(lambda job: None):
        store.queue("served").add().result(timeout=60)
        assert not run("queue", "add", "served").err
    assert "(byte 1)" in run("queue", "add", "send", "{to: ann}").err


@pytest.mark.slow
@pytest.mark.usefixtures("_worked")
def test_a_retry_from_a_step_shows_its_plan_and_asks(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def order(job: raftstate.models.Job) -> None:
        job.step("reserve", str)
        job.step("charge", divmod, 1, job.step("price", int))

    with raftstate.connect(timeout=60) as store:
        store.queue("orders").add(id="a")
        store.queue("orders", retries=0).work(order, until_empty=True)
    retry = ("retry", "orders", "--failed-step", "charge", "--from-step", "price")
    plan = b"job 'a', dead\n  runs again  price, charge\n  keeps       reserve\n"
    plan += b"Dropped steps get new idempotency keys, so a payment among them is made again.\n"
    assert run("queue", *retry, "--dry-run").out == plan
    assert lines(run, *retry, "--error", "KeyError") == [{"retried": [], "skipped": {}, "plans": []}]
    assert "did you mean 'price'" in str(run("queue", "retry", "orders", "a", "--from-step", "prize").err)
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True), stdout=sys.stdout)
    monkeypatch.setattr(changes, "sys", terminal)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: False)
    assert run("queue", *retry).code == 1
    assert run("queue", *retry, "--yes").out == plan + b"retried 1 job\n"
    assert b"step (dropped)" in run("queue", "timeline", "orders", "a").out


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_jobs_are_found_retried_and_cancelled_by_their_labels(run: Run) -> None:
    assert run("queue", "cancel", "send", "later").code == 0
    for queue, id, plan in ("send", "a", "pro"), ("send", "b", "free"), ("other", "c", "pro"):
        assert (
            run("queue", "add", queue, 0, "--id", id, "--label", f"plan={plan}", "--label", "x=y=z").code == 0
        )
    pro = "--label", "plan=pro"
    assert [(job["queue"], job["id"]) for job in lines(run, "show", *pro)] == [("other", "c"), ("send", "a")]
    assert [job["id"] for job in lines(run, "show", "send", *pro, "--label", "x=y=z")] == ["a"]
    assert run("queue", "show", *pro).out.splitlines()[1].split()[:3] == [b"other", b"c", b"waiting"]
    assert "name a queue" in run("queue", "show", "--limit", 1).err
    assert lines(run, "show", "send", "a")[0]["labels"] == {"plan": "pro", "x": "y=z"}
    assert b"label       plan=pro\n" in run("queue", "show", "send", "a").out
    assert "NAME=VALUE" in run("queue", "show", "--label", "plan").err
    for command in "retry", "cancel":
        assert run("queue", command, "send", "bad", *pro).code == 2

    assert run("queue", "work", "senders:send", "--retries", 0, "--ttl", 60, "--until-empty").code == 0
    assert lines(run, "retry", "send", "--dead", *pro) == [{"retried": ["a"], "skipped": {}}]
    assert lines(run, "retry", "send", "b") == [{"retried": ["b"], "skipped": {}}]
    assert lines(run, "cancel", "send", "--status", "waiting", *pro)[0]["count"] == 1
    assert [job["id"] for job in lines(run, "show", "send", "--status", "waiting")] == ["b"]


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_a_message_adds_its_job_and_the_rounds_are_shown(run: Run) -> None:
    send = "send", "subscription", "ann", "paid", 1
    assert run("queue", *send).code == 1
    assert run("queue", *send, "--label", "a=b").code == 2
    adding = *send, "--or-add", "null", "--label", "a=b", "--message-id", "m"
    assert lines(run, *adding) + lines(run, *adding) == [{"new": True}, {"new": False}]
    with raftstate.connect(timeout=60) as store:
        renew(store, "ann", 2, 3)
    [job] = lines(run, "show", "subscription", "ann")
    assert (job["labels"], job["round"], [it["number"] for it in job["rounds"]]) == ({"a": "b"}, 4, [2, 3])
    assert b"kept round  3, ended " in run("queue", "show", "subscription", "ann").out
    assert b"charged month 2" in run("queue", "timeline", "subscription", "ann", "--round", 2).out
    assert "has no round 1" in run("queue", "timeline", "subscription", "ann", "--round", 1).err


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_a_schedule_shows_its_overlap_and_its_last_runs(run: Run) -> None:
    assert (
        run("queue", "add", "reports", "--id", "hourly", "--cron", "@hourly", "--overlap", "skip").code == 0
    )
    with raftstate.connect(timeout=60) as store:
        fire_now(store.queue("reports"), "hourly")
        fire_now(store.queue("reports"), "hourly")
    [schedule] = lines(run, "show", "reports", "hourly")
    assert (schedule["overlap"], [it["status"] for it in schedule["runs"]]) == (
        "skip",
        ["skipped", "waiting"],
    )
    shown = run("queue", "show", "reports", "hourly").out
    assert (b"\nnext time " in shown, shown.count(b"\nrun "), b"skipped" in shown) == (True, 2, True)


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_the_list_says_what_unfinished_jobs_wait_for(run: Run) -> None:
    @raftstate.job(name="tickets")
    def ticket(job: raftstate.JobContext, question: str | None) -> None:
        job.receive(raftstate.Topic("approval", bool), question=question)

    with raftstate.connect(timeout=60) as store:
        for question in ("Refund?", "Ship?", None):
            store.queue(ticket).add(question)
        store.work(ticket, until_empty=True)
        store.queue(ticket).add(None)
    assert run("queue", "list").out.split()[-7:] == b"4 worker 1, message 3 (question 2)".split()


@pytest.mark.gate
@pytest.mark.usefixtures("_worked")
def test_a_job_with_several_waits_hides_no_kind_in_the_list(run: Run) -> None:
    @raftstate.job(name="tickets")
    async def ticket(job: raftstate.AsyncJobContext) -> None:
        await asyncio.gather(
            job.receive(raftstate.Topic("approval", bool), question="Refund?"),
            job.receive(raftstate.Topic("parcel", bool)),
            job.sleep("reminder", 3_600),
        )

    async def prepare() -> None:
        async with raftstate.connect_async(timeout=60) as store:
            await store.queue(ticket).add()
            await JobDriver().run_async(store, ticket, skip=0)
            await store.queue(ticket).add(delay=3_600)

    asyncio.run(prepare())
    assert run("queue", "list").out.split()[-10:] == b"2 message 1 (question 1), sleep 1, due time 1".split()


@pytest.mark.gate
def test_a_limit_that_differs_from_the_code_is_shown_and_reset(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", f"sqlite:///{tmp_path / 'state.db'}")
    with raftstate.connect(timeout=60) as store:
        store.queue("ask", limit=50, rate=(10, 60)).add()
    assert "limit          1  (code: 50)\n" in run("queue", "limits", "ask", "--limit", 1).out.decode()
    assert (
        "queue 'ask' has an operator's limit 1 (code: 50); to go back: raftstate"
        in run("queue", "list").out.decode()
    )
    [listed] = lines(run, "list")
    assert (listed["limits"]["limit"], listed["limits_in_code"]) == (1, {"limit": 50})
    [limits] = lines(run, "limits", "ask", "--reset", "--rate", "5/60")
    assert (limits["limit"], limits["limits_in_code"]) == (50, {"rate": [10, 60]})
    [limits] = lines(run, "limits", "ask", "--reset")
    assert (limits["rate"], limits["limits_in_code"]) == ([10, 60], {})
    assert "operator" not in run("queue", "list").out.decode()
