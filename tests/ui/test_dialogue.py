"""The page of a job that runs an agent reads like the dialogue, and the commands show the same."""

from __future__ import annotations

import json
import shlex
from threading import Event

import pytest

import raftstate
from raftstate.admin.agent_steps import AgentSteps
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.queue.timeline.dialogue import ModelTurn, ToolCall
from raftstate.supervisor import LocalCluster
from raftstate.testing import JobDriver
from raftstate.ui.formats import tool_arguments
from tests.support.waiting import until
from tests.ui.browser import MISSING, chromium
from tests.ui.desk import NATIVE, desk
from tests.ui.serving import TIMEOUT_S, serving

pytestmark = [pytest.mark.processes, pytest.mark.gate]

JOB = {"queue": "desk", "id": "j"}
LOOK = "Let me look.", ("find_order", '{"order": 1187}', "a lamp")
CREDIT = "", ("credit", '{"cents": 500}', "ask")
DONE = ("Done.",)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A node without the shop's data."""
    with LocalCluster(tmp_path_factory.mktemp("dialogue"), nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture(autouse=True)
def _no_job_is_left(store):
    yield
    for job in list(store.queue("desk").jobs()):
        job.delete()


def start(store, definition, id="j", **options):
    job = store.queue(definition).add("My lamp is broken.", id=id, **options)
    JobDriver().run(store, definition, skip=0)
    return job


def outline(turns):
    return [
        (
            turn["step"],
            turn["text"],
            *(
                (
                    it["call"]["tool"],
                    it["call"]["arguments"],
                    it["status"],
                    it["error"] or it["result"],
                    *outline(it["turns"]),
                )
                for it in turn["tools"]
            ),
        )
        for turn in turns
    ]


def approvals(server, id="j"):
    turns = server.get("job", queue="desk", id=id)["dialogue"]["turns"]
    return [
        (use["status"], use["result"], it["status"], it["note"] and it["note"]["why"])
        for turn in turns
        for use in turn["tools"]
        for it in use["approvals"]
    ]


def test_the_dialogue_has_turns_tools_and_tokens_also_of_named_and_nested_runs(store, server):
    expert = "", ("expert", "{}", [LOOK, ("Refund it.",)])
    start(store, desk(expert, ("", ("mail", '{"to": "ada"}', "fail")), name="first", has_chat=True))
    shown = server.get("job", **JOB)
    inner = [
        ("first: expert c10: model 1", "Let me look.", ("find_order", '{"order": 1187}', "done", "a lamp")),
        ("first: expert c10: model 2", "Refund it."),
    ]
    assert outline(shown["dialogue"].pop("turns")) == [
        ("first: model 1", "", ("expert", "{}", "done", "Refund it.", *inner)),
        ("first: model 2", "", ("mail", '{"to": "ada"}', "failed", "OSError: the mail server is down")),
    ]
    tokens = {"input_tokens": 4_000, "output_tokens": 80}
    assert shown["dialogue"] == {"is_partial": False, "dropped_turns": 0, **tokens}
    _, question, *_, mail = shown["picture"]["tracks"]
    assert question["text"] == "The question is the chat's message “m1”."
    assert mail["call"]["arguments"] == '{"to": "ada"}'


@pytest.mark.slow
def test_an_approval_says_how_it_has_ended_and_who_has_answered(store, server):
    reply = desk(CREDIT, DONE, approval_timeout=3_600)
    jobs = {id: start(store, reply, id) for id in ("yes", "no", "late", "gone")}
    assert approvals(server, "yes") == [("waiting", None, "waiting", None)]
    answer = {"queue": "desk", "id": "yes", "wait": "approve credit c10", "yes": True}
    will = server.get("job/answer", **answer)["will"]
    assert will.splitlines() == [
        "Job “yes” will get yes as the answer to “Allow credit?”, and will go on.",
        '{"tool": "credit", "arguments": {"cents": 500}}',
    ]
    assert server.post("job/answer", **answer, why="it is fair").status == 200
    jobs["no"].send("approve credit c10", False)
    jobs["late"].wake()
    jobs["gone"].cancel()
    JobDriver().run(store, reply, skip=0)
    assert [approvals(server, id) for id in jobs] == [
        [("done", "credited", "approved", "it is fair")],
        [("denied", None, "denied", None)],
        [("timed out", None, "timed out", None)],
        [("cancelled", None, "cancelled", None)],
    ]
    assert {server.ask("/job", queue="desk", id=id).status for id in jobs} == {200}

    jobs["yes"].retry(from_step="model 1")
    JobDriver().run(store, reply, skip=0)
    jobs["yes"].refresh()
    jobs["yes"].send(jobs["yes"].waiting_for[0].topic, False)
    assert approvals(server, "yes") == [("denied", None, "denied", None)]
    assert "3,000 in, 60 out, with 2 dropped turns" in server.ask("/job", queue="desk", id="yes").text


@pytest.mark.slow
def test_a_question_shows_several_calls_and_hides_no_other_field(store, server):
    def card(id, **fields):
        @raftstate.job(name="desk")
        async def ask(job: raftstate.AsyncJobContext, text: str) -> None:
            await job.receive(raftstate.Topic("ok", bool), question={"question": "Allow?", **fields})

        start(store, ask, id)
        page = server.ask("/job", queue="desk", id=id).text
        return page.count('class="called"'), "<dt>risk</dt>" in page

    call = {"tool": "mail", "arguments": '{"to": "ada"}'}
    assert card("two", calls=[call, call]) == (2, False)
    assert card("more", **call, risk="high") == (0, True)


@pytest.mark.slow
def test_the_sum_of_tokens_says_that_earlier_turns_are_left_out(store, server):
    start(store, desk(LOOK, LOOK, DONE))
    assert "at least 2,000 in, 40 out" in server.ask("/job", **JOB, rows=4).text
    whole = server.ask("/job", **JOB).text
    assert ("3,000 in, 60 out" in whole, "at least" in whole) == (True, False)


def test_a_tool_that_runs_has_its_arguments(cluster, store, server, run):
    def reply(job):
        call = ToolCall("mail", "1", '{"to": "ada"}', "mail 1")
        job.step("model 1", lambda: ModelTurn(calls=(call,), native=""))
        job.step("mail 1", go.wait)

    def turns():
        return outline((server.get("job", **JOB)["dialogue"] or {"turns": []})["turns"])

    go = Event()
    store.queue("desk").add(id="j")
    with store.queue("desk").worker(reply, ttl=600):
        try:
            until(lambda: turns() == [("model 1", "", ("mail", '{"to": "ada"}', "running", None))], turns)
            assert b'{"to": "ada"}' in run("queue", "timeline", "desk", "j", "--url", cluster.url).out
        finally:
            go.set()


@pytest.mark.slow
def test_the_commands_show_the_dialogue_and_how_to_answer(cluster, store, run):
    def queue(*words):
        return run("queue", *words, "--url", cluster.url).out.decode()

    reply = desk(LOOK, CREDIT, DONE, has_chat=True)
    job = start(store, reply, "cli")
    [line] = [each for each in queue("show", "desk", "cli").splitlines() if each.startswith("to answer")]
    send = f"raftstate queue send --url {shlex.quote(cluster.url)}"
    assert line == f"to answer   {send} desk cli 'approve credit c20' true"
    run(*shlex.split(line)[3:])
    JobDriver().run(store, reply)
    assert job.result(0) == "Done."
    table = " ".join(queue("timeline", "desk", "cli").split())
    assert "model 1 done Let me look. (calls find_order) tokens 1000 in, 20 out" in table
    assert 'find_order c10 done a lamp called with {"order": 1187}' in table
    assert 'credit c20 #2 done credited called with {"cents": 500}' in table
    assert "chat answer done This step adds the answer to the chat." in table
    events = {
        it["name"]: it for it in map(json.loads, queue("timeline", "desk", "cli", "--json").splitlines())
    }
    found = events["find_order c10"]
    assert (found["call"]["arguments"], found["text"]) == ('{"order": 1187}', "a lamp")
    assert found["result"]["native"] == NATIVE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "result"),
    [
        ("model 1", {"text": "hello", "native": "yes"}),
        ("model 1", {"agent_step": "model", "native": "", "calls": [7]}),
        ("model 1", {"agent_step": "model", "native": "", "mine": 1}),
        ("model 1", {"agent_step": ["tool"], 1: 2}),
        ("chat question", {"question": "why?"}),
        ("chat answer", None),
    ],
)
def test_a_user_s_step_that_looks_like_ours_is_left_alone(name, result):
    assert AgentSteps().read(name, result) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ('{"a": 0.5, "b": "x\\ny", "c": ""}', [("a", "0.5"), ("b", "x\ny"), ("c", '""')]),
        ({"a": [1, float("nan")]}, [("a", '[1, "NaN"]')]),
        ("", []),
        *((text, [("", text)]) for text in ('{"cut', "[1]", '{"a": "\\ud800"}')),
        pytest.param('{"a":' + "[" * 200_000, [("", '{"a":' + "[" * 99_995 + "…")], id="deep"),
    ],
)
def test_any_arguments_can_be_shown(given, shown):
    assert tool_arguments(given) == shown


@pytest.mark.slow
@pytest.mark.skipif(bool(MISSING), reason="needs Debian's chromium and chromium-driver")
def test_a_person_approves_on_home_and_reads_the_dialogue_on_a_phone(store, server, tmp_path):
    markup, long = "<img src=x onerror=alert(1)>", "look_up_" * 15
    reply = desk((markup, (long, markup, markup)), ("", (markup, json.dumps({markup: markup}), "ask")), DONE)
    start(store, reply, "phone")
    with chromium(tmp_path) as browser:
        browser.look(width=360)
        browser.open(server.link)
        browser.sees(markup, ".asks .tool dd")
        browser.click("Yes…", "[data-key^='desk phone']")
        browser.click("Answer yes", "dialog")
        browser.sees("Yes, by ", "#dialogue")
        JobDriver().run(store, reply)
        browser.sees("Done.", "#dialogue")
        assert browser.text("#dialogue").count(markup) == 6
        assert browser.js("document.querySelector('main img')") is None
        browser.js("document.querySelectorAll('.run > details').forEach((it) => it.open = true)")
        assert NATIVE not in browser.text("main")
        cut = "[...document.querySelectorAll('.name')].filter((it) => it.scrollWidth > it.clientWidth)"
        assert (browser.js(cut), f"{long} c10" in browser.text(".run")) == ([], True)
        assert browser.js("document.documentElement.scrollWidth") <= 360
        assert browser.complaints() == []


@pytest.mark.slow
def test_a_run_of_pydantic_ai_on_an_encrypted_store_has_its_dialogue(tmp_path, monkeypatch):
    pydantic_ai = pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
    from pydantic_ai.models.test import TestModel

    from raftstate.integrations.pydantic_ai import run_agent

    def credit(cents: int) -> str:
        return f"credited {cents}"

    tool = pydantic_ai.Tool(credit, requires_approval=True)
    agent = pydantic_ai.Agent(TestModel(custom_output_text="Done."), tools=[tool])

    @raftstate.job(name="desk")
    async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
        return (await run_agent(job, agent, text)).output

    with LocalCluster(tmp_path, nodes=1, port=0) as cluster, monkeypatch.context() as patch:
        cluster.wait_for_leader()
        patch.setenv(KEYS_VARIABLE, new_master_key("pages"))
        with raftstate.connect(cluster.url) as store, serving(cluster.url, "--timeout", TIMEOUT_S) as server:
            job = start(store, reply, owner="ada")
            job.refresh()
            server.post("job/answer", **JOB, wait=job.waiting_for[0].name, yes=True, why="fair")
            JobDriver().run(store, reply)
            assert approvals(server) == [("done", "credited 0", "approved", "fair")]
            dialogue = server.get("job", **JOB)["dialogue"]
    assert outline(dialogue["turns"]) == [
        ("model 1", "", ("credit", '{"cents":0}', "done", "credited 0")),
        ("model 2", "Done."),
    ]
    assert dialogue["input_tokens"] > 0
