"""`run_graph`: a graph in a job, with its interrupts as questions and its tokens in the stream."""

from __future__ import annotations

import asyncio
import inspect
import operator
from collections import Counter
from itertools import count
from typing import Annotated, TypedDict

import pytest
import typing_extensions

pytest.importorskip("langgraph.graph")

from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_config
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt

import raftstate
from raftstate.admin.answers import check_answer
from raftstate.client import AsyncClient
from raftstate.integrations._shared import retry
from raftstate.integrations.langgraph import AsyncRaftSaver, run_graph
from raftstate.integrations.langgraph.jobs import running
from raftstate.models.base import outages
from raftstate.testing import JobDriver
from tests.encryption.conftest import keyring
from tests.models.older import Clock

CHAT = {"configurable": {"thread_id": "chat"}}


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def chain(*nodes, state=State, **options):
    builder = StateGraph(state).add_sequence(nodes)
    return builder.add_edge(START, nodes[0].__name__).compile(**options)


def around(subgraph):
    return StateGraph(State).add_node("inner", subgraph).add_edge(START, "inner").compile()


async def ask(state):
    return {"said": [interrupt("a")]}


async def echo(state):
    return {"said": [f"{state['said'][-1]}!"]}


def job_of(graph, config=None, *, retries=0, **options):
    options = {"answer_type": str} | options

    @raftstate.job(name="reply", retries=retries, wait=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> list:
        return (await run_graph(job, graph, {"said": [text]}, config, **options))["said"]

    return reply


async def work(store, definition, job):
    await JobDriver().run_async(store, definition, skip=0)
    await job.refresh()


async def start(store, definition, text="hi", **options):
    job = await store.queue(definition).add(text, **options)
    await work(store, definition, job)
    return job


async def answer_all(store, definition, job):
    """Answer each question twice, the first time with its text in capitals. Return the rounds."""
    rounds = []
    while job.waiting_for:
        rounds.append(sorted(each.question for each in job.waiting_for))
        for each in job.waiting_for:
            await job.send(each.topic, each.question.upper())
            await job.send(each.topic, "a second click")
        await work(store, definition, job)
    return rounds


async def threads(store):
    return [each.thread_id async for each in AsyncRaftSaver(store).athreads()]


def busy_graph(note, checkpointer=None, inner_checkpointer=None):
    """Return a graph with interrupts side by side, in a row, and in a subgraph that only a node knows."""

    def node(name, *questions):
        async def run(state):
            note()
            return {"said": [name, *map(interrupt, questions)]}

        run.__name__ = name
        return run

    hidden = [chain(node("inner"), node("deep", "d", "e"), checkpointer=inner_checkpointer)]

    async def outer(state):
        return await hidden[0].ainvoke({"said": []})

    builder = StateGraph(State).add_sequence([node("first"), node("many", "a", "b", "c"), node("last")])
    builder.add_node(outer).add_edge(START, "first").add_edge("first", "outer")
    return builder.compile(checkpointer=checkpointer)


BUSY_RESULT = ["hi", "first", "many", "A", "B", "C", "inner", "deep", "D", "E", "last"]
BUSY_ROUNDS = [["a", "d"], ["b", "e"], ["c"]]


@pytest.mark.gate
@pytest.mark.parametrize("checkpointer", [None, InMemorySaver()], ids=["none", "its own"])
async def test_each_interrupt_is_a_question_and_the_private_thread_is_deleted(async_store, checkpointer):
    reply = job_of(busy_graph(lambda: None, checkpointer))
    job = await start(async_store, reply)
    assert len(await threads(async_store)) == (checkpointer is None)
    assert await answer_all(async_store, reply, job) == BUSY_ROUNDS
    assert await job.result(0) == BUSY_RESULT
    assert await threads(async_store) == []
    assert checkpointer is None or list(checkpointer.list(None)) == []


@pytest.mark.gate
async def test_a_subgraph_that_keeps_its_state(async_store):
    reply = job_of(busy_graph(lambda: None, inner_checkpointer=True))
    job = await start(async_store, reply)
    assert await answer_all(async_store, reply, job) == BUSY_ROUNDS
    assert await job.result(0) == BUSY_RESULT


class Crash:
    """Lets a try die before its n-th write to the thread or of a step. Nothing more is stored in that try."""

    def __init__(self, monkeypatch):
        self.left, self.stored, self.repeated = -1, set(), []
        put, put_writes, advance = AsyncRaftSaver.aput, AsyncRaftSaver.aput_writes, running.Turn.advance

        async def dying_put(*arguments):
            self.count()
            return await put(*arguments)

        async def dying_put_writes(saver, config, writes, task_id, task_path=""):
            self.count()
            await put_writes(saver, config, writes, task_id, task_path)
            if any(channel == "said" for channel, _ in writes):
                self.stored.add(task_id)

        async def dying_advance(*arguments) -> running.Stop:
            try:
                stop = await advance(*arguments)
                self.count()
                return stop
            finally:
                self.left -= self.left == 0

        monkeypatch.setattr(AsyncRaftSaver, "aput", dying_put)
        monkeypatch.setattr(AsyncRaftSaver, "aput_writes", dying_put_writes)
        monkeypatch.setattr(running.Turn, "advance", dying_advance)

    def count(self):
        if self.left == 0:
            raise OSError("killed")
        self.left -= self.left > 0

    def note(self):
        place = get_config()["metadata"]["langgraph_checkpoint_ns"]
        if place.rpartition(":")[2] in self.stored:
            self.repeated.append(place)


@pytest.mark.slow
async def test_a_crash_before_any_write_repeats_no_stored_node_and_mixes_no_answers(async_store, monkeypatch):
    crash = Crash(monkeypatch)
    graph = busy_graph(crash.note)
    for number in count():
        config = {"configurable": {"thread_id": f"chat {number}"}}
        await chain(echo, checkpointer=AsyncRaftSaver(async_store)).ainvoke({"said": ["old"]}, config)
        crash.left, reply = number, job_of(graph, config, retries=1)
        job = await start(async_store, reply)
        assert await answer_all(async_store, reply, job) == BUSY_ROUNDS, number
        assert (await job.result(0), crash.repeated) == (["old", "old!", *BUSY_RESULT], []), number
        if crash.left >= 0:
            break
    assert number > 20


@pytest.mark.gate
@pytest.mark.parametrize("failing", range(2, 10))
async def test_an_error_at_any_place_in_a_node_loses_and_doubles_no_answer(async_store, failing):
    places = count()

    async def many(state):
        answers = []
        for question in ("a", "b", "c", None):
            if next(places) == failing:
                raise OSError("try again")
            answers += [interrupt(question)] if question else []
        return {"said": answers}

    reply = job_of(chain(many), retries=1)
    job = await start(async_store, reply)
    assert await answer_all(async_store, reply, job) == [["a"], ["b"], ["c"]]
    assert await job.result(0) == ["hi", "A", "B", "C"]


@pytest.mark.gate
async def test_an_entrypoint_with_tasks(async_store):
    effects = Counter()

    @task
    async def check(question):
        answer = interrupt(question)
        effects[question] += 1
        return answer

    @entrypoint()
    async def flow(given):
        first = await check("a")
        return {"said": [*given["said"], first, interrupt("b"), await check("c")]}

    reply = job_of(flow)
    job = await start(async_store, reply)
    assert await answer_all(async_store, reply, job) == [["a"], ["b"], ["c"]]
    assert (await job.result(0), effects) == (["hi", "A", "B", "C"], {"a": 1, "c": 1})


async def test_the_result_is_that_of_ainvoke(async_store):
    class Whole(MessagesState):
        secret: str
        log: Annotated[list, TranscriptChannel]

    class Output(MessagesState):
        log: Annotated[list, TranscriptChannel]

    def greet(state, runtime):
        message = AIMessage(runtime.context["word"], id="2")
        return {"messages": message, "secret": "x", "log": [message]}

    graph = StateGraph(Whole, output_schema=Output).add_node(greet).add_edge(START, "greet").compile()
    given, results = {"messages": {"role": "user", "content": "Hi", "id": "1"}}, []

    @raftstate.job(retries=0)
    async def reply(job: raftstate.AsyncJobContext, _: str) -> None:
        results.append(await run_graph(job, graph, given, context={"word": "Hello"}))

    await (await start(async_store, reply)).result(0)
    assert results == [await graph.ainvoke(given, context={"word": "Hello"})]


@pytest.mark.gate
@pytest.mark.parametrize("is_large", [False, True])
async def test_a_replay_returns_its_own_result_and_leaves_later_turns_alone(
    async_store, monkeypatch, is_large
):
    if is_large:
        monkeypatch.setattr(running, "_RESULT_BYTES_MAX", 0)
    graph, go = chain(echo, checkpointer=AsyncRaftSaver(async_store)), raftstate.Topic("go", bool)

    @raftstate.job(retries=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> list:
        result = await run_graph(job, graph, {"said": [text]}, CHAT)
        await job.receive(go)
        return result["said"]

    old, _ = await start(async_store, reply, "1"), await start(async_store, reply, "2")
    before = await graph.aget_state(CHAT)
    await old.send(go, True)
    await work(async_store, reply, old)
    assert await old.result(0) == ["1", "1!"]
    assert await graph.aget_state(CHAT) == before
    assert before.values == {"said": ["1", "1!", "2", "2!"]}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("writes", "result"),
    [(0, ["2", "2!", "1", "1!"]), (3, "another run has gone on"), (5, ["1", "1!"])],
    ids=["before its input", "halfway", "after its end"],
)
async def test_another_turn_comes_between_a_crash_and_the_retry(async_store, monkeypatch, writes, result):
    crash, reply = Crash(monkeypatch), job_of(chain(echo), CHAT)
    crash.left = writes
    job = await start(async_store, reply, "1")
    await start(async_store, reply, "2")
    assert await job.retry()
    await work(async_store, reply, job)
    assert result in job.error if isinstance(result, str) else await job.result(0) == result


@pytest.mark.gate
async def test_an_answer_does_not_reach_a_later_turn(async_store):
    reply = job_of(chain(ask), CHAT)
    old, new = await start(async_store, reply, "1"), await start(async_store, reply, "2")
    await answer_all(async_store, reply, old)
    assert "another run has gone on" in old.error
    assert await answer_all(async_store, reply, new) == [["a"]]
    assert await new.result(0) == ["1", "2", "A"]


@pytest.mark.gate
async def test_again_and_two_graphs_have_their_own_threads_and_topics(async_store):
    graph = chain(ask)

    @raftstate.job(retries=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> list:
        runs = (run_graph(job, graph, {"said": [text]}, name=each, answer_type=str) for each in "xy")
        both = await asyncio.gather(*runs)
        return both if text == "anew" else await job.again("anew")

    job = await start(async_store, reply)
    assert await answer_all(async_store, reply, job) == [["a", "a"], ["a", "a"]]
    assert await job.result(0) == [{"said": ["anew", "A"]}] * 2


@pytest.mark.gate
async def test_a_retry_cannot_change_an_answer_that_was_taken_but_can_begin_anew(async_store):
    failures = [OSError("no money")]

    async def pay(state):
        answer = interrupt("a")
        if failures:
            raise failures.pop()
        return {"said": [answer]}

    reply = job_of(chain(pay))
    job = await start(async_store, reply)
    [wait] = job.waiting_for
    await answer_all(async_store, reply, job)
    await job.retry(from_step=wait.name)
    await job.send(wait.topic, "no")
    await work(async_store, reply, job)
    assert "it has taken another answer" in job.error
    await job.retry(from_step="graph begin")
    await work(async_store, reply, job)
    assert await answer_all(async_store, reply, job) == [["a"]]
    assert await job.result(0) == ["hi", "A"]


class Amount(typing_extensions.TypedDict):
    cents: int


@pytest.mark.gate
@pytest.mark.parametrize(
    ("schema", "answer_type", "answer"),
    [(None, None, False), (None, int, 0), ({"type": "integer"}, None, 0), (Amount, str, {"cents": 5})],
)
async def test_the_text_no_is_no_answer(async_store, schema, answer_type, answer):
    if schema and "response_schema" not in inspect.signature(interrupt).parameters:
        pytest.skip("this version of LangGraph has no response_schema")

    async def refund(state):
        return {"said": [interrupt("Refund?", **({"response_schema": schema} if schema else {}))]}

    reply = job_of(chain(refund), answer_type=answer_type)
    job = await start(async_store, reply)
    [wait] = job.waiting_for
    with pytest.raises(raftstate.InvalidArgumentError, match="does not fit"):
        check_answer(wait, "no")
    await job.send(wait.topic, "no")
    await work(async_store, reply, job)
    assert job.status == "dead"
    await job.retry(from_step=wait.name)
    await job.send(wait.topic, answer)
    await work(async_store, reply, job)
    assert await job.result(0) == ["hi", answer]


@pytest.mark.gate
async def test_a_question_that_was_stored_without_a_type_takes_any_answer(async_store, monkeypatch):
    reply = job_of(chain(ask), answer_type=None)
    with monkeypatch.context() as earlier:
        question = running.Turn._question

        async def untyped(*arguments):
            asked = await question(*arguments)
            del asked.place["response_schema"]
            return asked

        earlier.setattr(running.Turn, "_question", untyped)
        job = await start(async_store, reply)
    await answer_all(async_store, reply, job)
    assert await job.result(0) == ["hi", "A"]


@pytest.mark.gate
async def test_types_and_a_timeout_with_a_default(async_store):
    async def both(state):
        return {"said": [interrupt({"cents": {5}}), interrupt(None)]}

    reply = job_of(chain(both), answer_type=int, answer_timeout=3_600, default_answer=False)
    job = await start(async_store, reply)
    assert (job.waiting_for[0].question, job._record.waits[0].schema) == (
        {"cents": [5]},
        '{"type":"integer"}',
    )
    await job.send(job.waiting_for[0].topic, 0)
    await work(async_store, reply, job)
    assert job.waiting_for[0].question == "both"
    await JobDriver().run_async(async_store, reply)
    assert repr(await job.result(0)) == "['hi', 0, False]"


@pytest.mark.gate
async def test_after_a_timeout_without_a_default_a_retry_asks_again(async_store):
    reply = job_of(chain(ask), answer_timeout=3_600)
    job = await start(async_store, reply)
    await JobDriver().run_async(async_store, reply)
    with pytest.raises(raftstate.WaitTimeoutError, match="graph 1: ask"):
        await job.result(0)
    await job.retry()
    await work(async_store, reply, job)
    await answer_all(async_store, reply, job)
    assert await job.result(0) == ["hi", "A"]


@pytest.mark.gate
async def test_each_node_streams_its_own_text_and_a_retry_resets_only_that(async_store):
    model = GenericFakeChatModel(messages=iter(["Let me look.", "Never mind", "It is done."]))
    failures = [OSError("try again")]

    async def look(state):
        return {"said": [AIMessage((await model.ainvoke("?")).text)]}  # a copy must not come again

    def tell(state):
        model.invoke("?")
        if failures:
            raise failures.pop()

    @raftstate.job(retries=1, wait=0)
    async def reply(job: raftstate.AsyncJobContext, _: str) -> None:
        await run_graph(job, chain(look, tell), {"said": []})

    texts = {}
    async for event in (await start(async_store, reply)).events():
        if event.kind in ("reset", "token"):
            texts[event.source] = "" if event.kind == "reset" else texts[event.source] + event.data
    assert [(source.split()[1], text) for source, text in texts.items()] == [
        ("look", "Let me look."),
        ("tell", "It is done."),
    ]


@pytest.mark.gate
async def test_an_outage_fails_no_try(async_store, monkeypatch):
    read, refusals = AsyncClient._read, []

    async def failing_read(self, method, request, *others):
        if refusals and "graph" in repr(request):
            raise refusals.pop()
        return await read(self, method, request, *others)

    reply = job_of(chain(ask))
    job = await start(async_store, reply)
    await job.send(job.waiting_for[0].topic, "A")
    monkeypatch.setattr(retry, "retry_s", lambda _: 5e-324)
    monkeypatch.setattr(retry.RetryingStore, "write_timeout", lambda _, timeout: timeout)
    monkeypatch.setattr(outages, "AGAIN_S", 0)
    monkeypatch.setattr(AsyncClient, "_read", failing_read)
    refusals += [raftstate.NoLeaderError("no leader")] * 3
    await work(async_store, reply, job)
    assert (await job.result(0), refusals) == (["hi", "A"], [])


@pytest.mark.gate
async def test_a_private_thread_expires_but_a_named_one_stays(async_store, monkeypatch):
    clock, reply = Clock(monkeypatch), job_of(chain(ask), keep=60)
    job = await start(async_store, reply)
    await start(async_store, job_of(chain(ask), CHAT, keep=60))
    clock.tick(61)
    assert await threads(async_store) == ["chat"]
    await answer_all(async_store, reply, job)
    assert "have outlived `keep`" in job.error


@pytest.mark.slow
async def test_the_thread_belongs_to_the_owner_of_the_job(tmp_path):
    url = f"sqlite:///{tmp_path / 'store.db'}"  # other tests may share a store, and keys would stay there
    async with raftstate.connect_async(url, timeout=30, keys=keyring()) as store:
        await start(store, job_of(chain(ask)), owner="ann")
        assert len([each async for each in AsyncRaftSaver(store).athreads(owner="ann")]) == 1
        await store.forget("ann")
        assert await threads(store) == []


async def test_nodes_share_no_idempotency_key(async_store):
    async def pay(state):
        return {"said": [raftstate.idempotency_key()]}

    assert "a node of a graph is no step" in (await start(async_store, job_of(chain(pay)))).error


async def test_a_breakpoint_that_shows_only_at_run_time_is_never_passed(async_store):
    hidden = [chain(echo, interrupt_before=["echo"])]

    async def outer(state):
        return await hidden[0].ainvoke(state)

    job = await start(async_store, job_of(chain(outer), retries=2))
    assert (job.status, "interrupt_before" in job.error) == ("dead", True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((StateGraph(State), {}), "what compile() returns"),
        ((chain(echo), Command(resume=1)), "no Command"),
        ((chain(echo), {}, {"configurable": {"checkpoint_id": "1"}}), "no checkpoint_id"),
        ((chain(echo, interrupt_after=["echo"]), {}), "call interrupt() in a node"),
        ((around(chain(echo, interrupt_before=["echo"])), {}), "call interrupt() in a node"),
        ((chain(echo), {"said": ["hi"]}), "a name of its own"),
    ],
)
async def test_wrong_calls_are_refused(async_store, arguments, message):
    @raftstate.job(retries=0)
    async def reply(job: raftstate.AsyncJobContext, _: str) -> None:
        for _ in range(2):
            await run_graph(job, *arguments)

    assert message in (await start(async_store, reply)).error


@pytest.mark.gate
@pytest.mark.parametrize("form", ["one task", "one call", "a task each", "a review after them"])
async def test_tools_that_share_a_task_are_refused_before_one_takes_another_s_approval(async_store, form):
    asks, paid = Counter(), []

    @tool
    async def pay(to: str) -> str:
        """Pay somebody. Who comes first changes after the first round."""
        asks[to] += 1
        for _ in range(50 * (to == ("bob" if asks[to] == 1 else "ann"))):
            await asyncio.sleep(0)
        paid.extend([to] if form == "a review after them" or interrupt(to) == "ANN" else [])
        return "ok"

    async def tools(state):  # as a ToolNode does
        await asyncio.gather(*(pay.ainvoke({"to": each}) for each in state["said"][0].split()))
        return {"said": [interrupt("fine?")] if form == "a review after them" else []}

    def send(state):
        texts = state["said"][0].split() if form == "a task each" else state["said"]
        return [Send("tools", {"said": [each]}) for each in texts]

    reply = job_of(StateGraph(State).add_node(tools).add_conditional_edges(START, send).compile(), retries=2)
    job = await start(async_store, reply, "ann" if form == "one call" else "ann bob")
    await answer_all(async_store, reply, job)
    if form == "one task":
        assert (paid, asks["ann"], job.status) == ([], 1, "dead")
        assert "a task of its own" in job.error
    else:
        assert (job.status, set(paid)) == ("done", {"ann", "bob"} if "review" in form else {"ann"})


@pytest.mark.gate
@pytest.mark.parametrize("stop", ["error", "interrupt"])
async def test_a_resume_that_skips_the_payment_of_a_finished_node_is_not_held(async_store, stop):
    paid, failures = [], [OSError("down")] * (stop == "error")

    @raftstate.job(retries=1, wait=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> None:
        def pay(name: str) -> None:
            raftstate.idempotency_key()
            paid.append(name)

        async def first(state):
            await job.step("first", pay, "first")

        async def second(state):
            if failures:
                raise failures.pop()
            if stop == "interrupt":
                interrupt("Go on?")
            await job.step("second", pay, "second")

        await run_graph(job, chain(first, second), {"said": []})
        await job.step("last", pay, "last")

    job = await start(async_store, reply)
    if stop == "interrupt":
        await job.send(job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    assert (job.status, paid) == ("done", ["first", "second", "last"])


@pytest.mark.gate
async def test_a_tidy_cancel_of_a_waiting_graph_ends_without_a_warning(async_store):
    reply = job_of(chain(ask))
    job = await start(async_store, reply)
    await job.cancel(tidy=True)
    await work(async_store, reply, job)
    assert job.status == "cancelled"
    assert [each for each in await job.timeline() if each.kind in ("held", "warning")] == []
