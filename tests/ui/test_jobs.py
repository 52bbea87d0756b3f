"""What the web UI and the commands say about a typed job, and how a person gets it going again."""

from __future__ import annotations

import json
import re
from threading import Event

import pytest
from pydantic import BaseModel, Field

import raftstate
from raftstate.supervisor import LocalCluster
from raftstate.testing import JobDriver
from raftstate.ui import schema_forms
from tests.support.waiting import until
from tests.ui.browser import MISSING, chromium
from tests.ui.research import Approval, Request, research, search

pytestmark = [pytest.mark.processes, pytest.mark.gate]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A node without the shop's data."""
    with LocalCluster(tmp_path_factory.mktemp("jobs"), nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture
def queue(store):
    yield store.queue(research)
    for name in store.queues():
        for job in list(store.queue(name).jobs()):
            job.delete()


class Aliased(BaseModel):
    dry_run: bool = Field(alias="dryRun")


def settle(store, *definitions):
    JobDriver().run(store, *definitions or (research, search))


def tracks_of(server, id):
    tracks = server.get("job", queue="research", id=id)["picture"]["tracks"]
    return [
        (it["kind"], it["name"], it["bars"][-1]["status"], *["dropped"] * it["is_dropped"])
        for it in tracks[1:]
    ]


def test_all_places_name_a_child_s_queue_that_has_no_worker(cluster, store, server, queue, run):
    queue.add(Request(), id="j")
    settle(store, research)
    stall = "due in queue 'search', which has no worker"
    assert [it["found"] for it in server.get("job", queue="research", id="j")["hints"]] == [
        f"its child 'first' is {stall}"
    ]
    assert [it["found"] for it in server.get("jobs", queue="research")["hints"]] == [
        f"child 'first' of job 'j' of queue 'research' is {stall}"
    ]
    until(lambda: "1 job is due in queue &#39;search&#39;" in server.ask("/").text, "the hint")
    assert stall in run("queue", "show", "research", "j", "--url", cluster.url).out.decode()

    def findings():
        checks = json.loads(run("doctor", "--url", cluster.url, "--json").out)["checks"]
        return [(it["verdict"], it["found"]) for it in checks if it["check"] == "jobs"]

    assert findings() == [("warning", f"1 job is {stall}")]
    settle(store)
    assert [verdict for verdict, _ in findings()] == ["ok"]


@pytest.mark.slow
def test_a_job_shows_the_step_that_runs(store, server, queue):
    go = Event()
    store.queue("slow").add(id="j")
    with store.queue("slow").worker(lambda job: job.step("think", go.wait), ttl=600):
        try:
            until(lambda: "runs “think”" in server.ask("/job", queue="slow", id="j").text, "the step")
        finally:
            go.set()


@pytest.mark.slow
def test_a_large_map_is_one_track_with_its_failed_children(store, server, queue):
    queue.add(Request(items=30), id="j")
    settle(store)
    assert tracks_of(server, "j") == [
        ("step", "load", "done"),
        ("step", "plan", "done"),
        ("child", "first", "done"),
        ("map", "hits", "failed"),
        ("child", "hits[20]", "dead"),
    ]
    assert "It has failed in the child “hits[20]”" in server.ask("/job", queue="research", id="j").text
    will = server.get("job/retry", queue="research", id="j", from_step="hits")["will"]
    assert "Runs again: “hits” (30 children)." in will
    assert "a payment among them is made again" in will


@pytest.mark.slow
def test_a_job_is_retried_from_a_step_and_keeps_the_old_results_in_sight(cluster, store, server, queue, run):
    queue.add(Request("seven"), id="j")
    settle(store)
    which = {"queue": "research", "id": "j"}
    page = server.ask("/job", **which).text
    assert "&#39;seven&#39;, base=10" in page
    assert re.findall(r"from_step=(\w+)", page) == ["load", "plan", "first", "parse"]
    assert b"'seven', base=10" in run("queue", "timeline", "research", "j", "--url", cluster.url).out
    assert server.get("job/retry", **which, from_step="plan")["will"].splitlines()[1:] == [
        "Runs again: “plan”, “first”, “parse”.",
        "Stays: “load”.",
    ]
    assert server.post("job/retry", **which, from_step="plam").json["field"] == "from_step"
    assert server.post("job/retry", **which, from_step="plan").json["what"] == "retried the job from “plan”"
    settle(store)
    calls = [("step", "plan", "done"), ("child", "first", "done"), ("step", "parse", "failed")]
    assert tracks_of(server, "j") == [
        ("step", "load", "done"),
        *[(*each, "dropped") for each in calls],
        ("retry", "plan", "done"),
        *calls,
    ]


def test_dead_jobs_are_grouped_by_error_and_a_group_is_retried(store, server, queue):
    for id, text in (("a", "x1"), ("b", "x22"), ("c", "word")):
        queue.add(Request(text), id=id)
    queue.add(Request(items=21), id="d")
    settle(store)
    groups = server.get("jobs", queue="research")["dead"]
    assert sorted((it["count"], it["failed_step"]) for it in groups) == [
        (1, "hits"),
        (1, "parse"),
        (2, "parse"),
    ]
    group = {"queue": "research", "like": groups[0]["id"]}
    assert "from “plan”</a>" in server.ask("/do/queue/retry/like", **group).text
    assert [server.post("queue/retry/like", **group, from_step="plan").status for _ in range(2)] == [200, 409]
    assert sorted(job.id for job in queue.jobs(status="waiting")) == ["a", "b"]
    assert ("step", "plan", "done", "dropped") in tracks_of(server, "a")


@pytest.mark.slow
def test_an_answer_that_does_not_fit_is_refused_everywhere(cluster, store, server, queue, run, monkeypatch):
    job, which = queue.add(Request(asks=True), id="j"), {"queue": "research", "id": "j"}
    settle(store)
    page = server.ask("/job", **which).text
    assert ("Yes…" in page, "Send JSON…" in page, "Answer…" in page) == (True, False, False)
    assert server.post("job/answer", **which, wait="sure", yes=True).status == 200
    settle(store)
    page = server.ask("/job", **which).text
    assert ("Yes…" in page, "Send JSON…" in page, "Answer…" in page) == (False, False, True)
    wrong = {"publish": True, "level": "final", "budget": "much"}
    refusal = "the answer's field 'budget' does not fit the question: 'much' is not of type 'integer'"
    assert server.post("job/answer", **which, wait="approval", yes=True).status == 400
    assert refusal in server.post("job/reply", **which, wait="approval", data=wrong).json["message"]
    assert refusal in server.post("job/send", **which, topic="approval", data=wrong).json["message"]
    send = "queue", "send", "research", "j", "approval", json.dumps(wrong), "--url", cluster.url
    assert refusal in run(*send).err
    job.refresh()
    assert [wait.name for wait in job.waiting_for] == ["approval"]


@pytest.mark.slow
@pytest.mark.skipif(bool(MISSING), reason="needs Debian's chromium and chromium-driver")
def test_a_person_answers_in_a_form_and_corrects_a_field(store, server, queue, tmp_path):
    job = queue.add(Request(asks=True), id="j")
    job.send("sure", True)
    settle(store)
    with chromium(tmp_path) as browser:
        browser.open(server.link)
        browser.open(f"{server.url}/job?queue=research&id=j")
        browser.click("Answer…")
        for name, keys in (("publish", "no"), ("level", "final"), ("budget", "1.5")):
            browser.find(f"dialog [name='data.{name}']").send_keys(keys)
        browser.click("Send data", "dialog")
        browser.sees("field 'budget' does not fit", "dialog .problem")
        browser.find("[name='data.budget']").clear()
        browser.find("[name='data.budget']").send_keys("15")
        browser.click("Send data", "dialog")
        browser.sees("answered “approval”")
    settle(store)
    assert job.result(0) == Approval(False, "final", 15)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "inputs", "typed", "value"),
    [
        (str, ["text"], {"data.": "7"}, "7"),
        (float, ["number"], {"data.": ".5"}, 0.5),
        (int | None, ["number"], {}, None),
        (list[Request], ["json"], {"data.": "[{}]"}, [{}]),
        (Aliased, ["choice"], {"data.dry_run": "true"}, {"dry_run": True}),
        (Request, ["line", "number", "choice"], {"data.asks": "false"}, {"asks": False}),
    ],
)
def test_a_form_fits_its_type(kind, inputs, typed, value):
    schema = raftstate.Topic("answer", kind)._shape.json_schema()
    assert [each.kind for each in schema_forms.inputs_for(schema)] == inputs
    assert schema_forms.value_in(typed, schema) == value


def test_a_number_that_json_lacks_is_refused():
    with pytest.raises(raftstate.InvalidArgumentError, match="the answer must be a number"):
        schema_forms.value_in({"data.": "1e999"}, {"type": "number"})


def test_a_queue_shows_that_its_limit_differs_from_the_codes(store, server):
    store.queue("ask", limit=50).set_limits(limit=1)
    try:
        assert server.get("jobs", queue="ask")["queue"]["limits_in_code"] == {"limit": 50}
        assert "limit 1 (code: 50)" in server.ask("/jobs", queue="ask").text
    finally:
        store.queue("ask").set_limits()
