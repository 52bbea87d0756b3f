"""Runs, what needs a person, threads, people, and the calls for programs in other languages."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from raftstate import ConflictError
from raftstate.models.base.tuples import pack
from tests.ui.serving import whole

pytestmark = [pytest.mark.processes, pytest.mark.gate]


def tracks_of(picture):
    return [(it["kind"], it["name"], [bar["status"] for bar in it["bars"]]) for it in picture["tracks"]]


def asking(job):
    return [job.receive(name, topic="approval", question=f"{name}?") for name in ("first", "second")]


def test_home_names_dead_jobs_failed_workflows_and_questions(server):
    needed = server.home()["contents"]["attention"]
    assert [(it["queue"], it["count"], it["newest"]["error"]) for it in needed["dead"]][:2] == [
        ("mail", 1, "ConnectionError: 550 no such mailbox"),
        ("orders", 1, "KeyError: 'zip'"),
    ]
    assert [(it["name"], it["error"]) for it in needed["failed"]][:1] == [("labels/night", "KeyError: 'zip'")]
    assert [(it["job"]["id"], it["wait"]["name"], it["data"]["total"]) for it in needed["questions"]] == [
        ("order-1191", "approval", 640)
    ]
    assert "All is well" not in server.ask("/").text


@pytest.mark.slow
def test_a_job_is_one_picture_of_its_tries_steps_children_and_waits(server):
    picture = server.get("job", queue="orders", id="order-1187")["picture"]
    assert tracks_of(picture) == [
        ("tries", "", ["failed"]),
        ("step", "charge", ["failed", "done"]),
        ("child", "pack lamp", ["done"]),
        ("child", "pack armchair", ["done"]),
        ("wait", "packed", ["done"]),
        ("wait", "approval", ["done"]),
        ("step", "ship", ["failed"] * 3),
    ]
    _, charge, lamp, _, _, approval, ship = picture["tracks"]
    assert [it["result"] for it in (charge, lamp, approval)] == [{"charged": 529}, "a box with a lamp", True]
    assert (picture["culprit"], "in label_for" in ship["bars"][-1]["traceback"]) == (6, True)
    failed, done = charge["bars"]
    assert datetime.fromisoformat(failed["ended_at"]) <= datetime.fromisoformat(done["started_at"])
    child = server.get("job", queue="packing", id=lamp["child"]["id"])
    assert (child["parent"]["id"], child["attempts"][0]["ended_at"]) == (
        "order-1187",
        lamp["bars"][0]["ended_at"],
    )


@pytest.mark.slow
def test_each_try_of_a_job_is_kept_and_an_error_outside_of_steps_stands_in_the_tries(server):
    job = server.get("job", queue="mail", id="receipt-1042")
    assert [(it["number"], it["outcome"]) for it in job["attempts"]] == [(1, "failed"), (2, "failed")]
    assert (tracks_of(job["picture"]), job["picture"]["culprit"]) == ([("tries", "", ["failed"] * 2)], 0)


@pytest.mark.slow
def test_a_workflow_is_the_same_picture(server):
    picture = server.get("workflow", name="labels/night")["picture"]
    assert tracks_of(picture) == [
        ("runs", "", ["failed"]),
        ("step", "charge", ["done"]),
        ("step", "ship", ["failed"] * 2),
    ]
    assert (picture["culprit"], picture["tracks"][1]["result"]) == (2, {"charged": 48})


def test_the_picture_of_a_long_run_has_its_last_calls(server, store):
    def steps(run):
        for number in range(5):
            run.step(f"s{number}", lambda number=number: "x" * 20_000 * number)

    store.queue("long").add(id="j")
    store.queue("long").work(steps, until_empty=True)
    with store.workflow("long").claim() as run:
        steps(run)
    for view, which in (("job", {"queue": "long", "id": "j"}), ("workflow", {"name": "long"})):
        picture = server.get(view, **which, rows=2)["picture"]
        assert ([it["name"] for it in picture["tracks"]], picture["left_out"]) == (["", "s3", "s4"], 3)
        assert "Show earlier calls" in server.ask(f"/{view}", **which, rows=2).text
    assert [(it["is_large"], it["result"]) for it in picture["tracks"][1:]] == [(True, None)] * 2


@pytest.mark.slow
def test_workflows_come_failed_first_or_newest_first_and_each_once(server, store):
    with store.workflow("running").claim():
        by_name = whole(server, "workflows", "name")
        assert by_name == sorted(by_name)
        for limit in (1, 50):
            failed_first = whole(server, "workflows", "name", order="failed", limit=limit)
            assert (failed_first[:2], sorted(failed_first)) == (["labels/night", "running"], by_name)
    oldest = ["catalog/import", "invoices/february", "reports/weekly", "search/reindex"]
    assert whole(server, "workflows", "name", order="newest", limit=2)[-4:] == oldest == failed_first[-4:]
    assert whole(server, "workflows", "name", outcome="failed") == ["labels/night"]


@pytest.mark.slow
def test_a_workflow_whose_worker_has_died_is_listed_as_abandoned(server, store):
    with suppress(ConflictError), store.workflow("crashed").claim() as run:
        run.step("one", int)
        store.delete(pack(("workflow", "crashed", "owner")))  # as the end of its lease does
        listed, page = (
            whole(server, "workflows", "name", outcome="abandoned"),
            server.ask("/workflow", name="crashed"),
        )
    store.workflow("crashed").delete()
    assert (listed, "Its last run was abandoned" in page.text) == (["crashed"], True)


@pytest.mark.slow
def test_an_answer_goes_to_the_question_that_was_seen_and_never_to_the_next(server, store):
    queue, which = store.queue("asking"), {"queue": "asking", "id": "j"}
    job = queue.add(id="j")
    queue.work(asking, until_empty=True)
    [wait] = server.get("job", **which)["waiting_for"]
    first = which | {"wait": "first", "since": wait["since"]}
    assert "will get yes as the answer to “first?”" in server.get("job/answer", **first, yes="true")["will"]
    assert server.post("job/answer", **first | {"since": "2020-01-01T00:00:00Z"}, yes=True).status == 409
    assert [server.post("job/answer", **first, yes=True).status for _ in range(2)] == [200, 409]
    queue.work(asking, until_empty=True)
    assert server.post("job/answer", **first, yes=True).status == 409
    assert server.post("job/reply", **which, wait="second", data={"up to": 30}).status == 200
    queue.work(asking, until_empty=True)
    assert job.result() == [True, {"up to": 30}]


def test_a_queue_is_paused_and_resumed_and_its_dead_jobs_are_retried_at_once(server, store):
    queue = store.queue("bulk", retries=0)
    for number in range(3):
        queue.add(number)
    queue.work(lambda job: 1 / job.data if job.data == 2 else 1 / 0, until_empty=True)
    assert "Retry 2 dead jobs" in server.ask("/jobs", queue="bulk").text
    assert [server.post("queue/pause", queue="bulk").status for _ in range(2)] == [200, 409]
    assert [server.post("queue/retry", queue="bulk").status for _ in range(2)] == [200, 409]
    assert (queue.limits().paused, queue.stats().waiting, queue.stats().done) == (True, 2, 1)
    assert [server.post("queue/resume", queue="bulk").status for _ in range(2)] == [200, 409]
    assert not queue.limits().paused


@pytest.mark.slow
def test_a_delayed_job_and_a_schedule_run_now(server, store):
    queue = store.queue("early")
    queue.add("late", id="delayed", delay=timedelta(days=1))
    schedule = queue.add("daily", id="daily", cron="0 7 1 1 *", zone="Asia/Tokyo", owner="di")
    assert [server.post("job/run", queue="early", id="delayed").status for _ in range(2)] == [200, 409]
    assert server.post("job/run", queue="early", id="daily").status == 200
    assert sorted((it.data, it.owner) for it in queue.jobs(status="waiting")) == [
        ("daily", "di"),
        ("late", None),
    ]
    [line] = server.get("jobs", queue="early", status="scheduled")["items"]
    assert (line["zone"], datetime.fromisoformat(line["due_at"])) == ("Asia/Tokyo", schedule.due_at)
    assert schedule.due_at > datetime.now(UTC)
    assert "-01-01 07:00 JST" in server.ask("/job", queue="early", id="daily").text


@pytest.mark.slow
def test_a_program_adds_a_job_sends_to_it_and_follows_it_and_may_repeat_each_call(server, store):
    which = {"queue": "front end", "id": "j"}
    assert [server.post("job/add", **which, data=n, owner="di").json["new"] for n in (1, 2)] == [True, False]
    for text, new in (("a", True), ("a", False), ("b", True)):
        sent = server.post("job/send", **which, topic="approval", data=text, message_id=text)
        assert sent.json == {"new": new}
    with server.events("/api/follow/job", **which) as events:
        store.queue("front end").work(lambda job: [job.data, *asking(job)], until_empty=True)
        assert [*events][-2]["data"]["data"]["result"] == [1, "a", "b"]
    assert server.post("job/send", **which, topic="approval", message_id="b").json == {"new": False}
    assert server.post("job/send", **which, topic="approval").status == 409
    assert server.post("job/send", queue="front end", id="none", topic="approval").status == 404
    assert server.post("job/add", queue="front end", delay=-1).json["field"] == "delay"


@pytest.mark.slow
def test_a_program_may_repeat_an_event_and_a_message(server, store):
    store.agent("front end", states={"off": {"start": "on"}, "on": {}}).declare()
    sent = [server.post("agent/event", name="front end", event="start", id="click").json for _ in range(2)]
    assert [(it["transition"]["position"], it["new"]) for it in sent] == [(1, True), (1, False)]
    assert server.post("agent/event", name="front end", event="start", id="another").status == 409
    for _ in range(2):
        assert server.post("conversation/append", name="front end", content="hi", id="m").status == 200
    assert store.conversation("front end").length() == 1


def test_a_thread_has_its_messages_its_interrupt_and_its_history_in_pages(server):
    assert [(it["id"], it["stop"]) for it in server.get("threads")["items"]] == [
        ("refund-1187", "interrupted")
    ]
    assert server.get("threads", stop="failed")["items"] == []
    thread = server.get("thread", id="refund-1187", limit=2)
    assert [it["role"] for it in thread["state"]["messages"]] == ["user", "assistant", "tool"]
    assert [it["interrupts"] for it in thread["state"]["open"]] == [[{"question": "Refund 36 €?"}]]
    [oldest] = server.get("thread", id="refund-1187", before=thread["next"])["history"]
    assert [it["nodes"][0]["node"] for it in (*thread["history"], oldest)] == ["approve", "tools", "agent"]
    assert len(server.get("thread", id="refund-1187", checkpoint=oldest["id"])["state"]["messages"]) == 1
    assert server.ask("/thread", id="none").status == 404


@pytest.mark.slow
def test_a_number_that_json_lacks_is_not_shown_as_null(server, store):
    job = store.queue("scores").add({"score": float("nan"), "range": [float("-inf"), float("inf")]})
    page = server.ask("/job", queue="scores", id=job.id).text
    job.cancel()
    assert all(f"&#34;{word}&#34;" in page for word in ("NaN", "-Infinity", "Infinity"))


@pytest.mark.slow
def test_a_file_shows_its_start_if_that_is_text(server, store):
    for name, content in (("long", b"x" + "é".encode() * 40_000), ("binary", b"\xff")):
        with store.file(name, "wb") as file:
            file.write(content)
    long = server.get("file", name="long")
    assert (long["text"], long["is_whole"]) == ("x" + "é" * 32_767, False)
    assert server.get("file", name="binary")["text"] is None


@pytest.mark.slow
def test_a_person_has_things_in_all_models_until_they_are_forgotten(server, store):
    def counts(owner):
        found = server.get("person", owner=owner)
        return {name: len(page["items"]) for name, page in found.items() if name != "owner" and page["items"]}

    store.memory("eve").add("likes tea")
    store.queue("of eve").add(owner="eve")
    store.file("of eve", "w", owner="eve").close()
    assert counts("eve") == {"memories": 1, "jobs": 1, "files": 1}
    assert [server.post("person/forget", owner="eve", confirm=it).status for it in ("", "ann")] == [400, 400]
    note = server.post("person/forget", owner="eve", confirm="eve").json
    assert (note["outcome"], note["subject"]) == ("done", {"view": "person", "arguments": {}})
    ones = dict.fromkeys(("conversations", "workflows", "agents", "files", "sessions"), 1)
    assert (counts("eve"), counts("ann")) == ({}, ones | {"memories": 3, "jobs": 3})
