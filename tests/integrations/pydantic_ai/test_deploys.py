"""`durable` finds its steps after a deploy, and its approvals in a job are questions."""

from __future__ import annotations

from collections import Counter
from itertools import permutations

import pytest

import raftstate
from raftstate.models.queue.run import journal
from raftstate.testing import JobDriver

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")

from pydantic_ai import Agent, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset

from raftstate.integrations.pydantic_ai import RaftDurability, durable
from tests.integrations.pydantic_ai.script import Script


async def ignore(ctx, events):
    async for _ in events:
        pass


def release(form, script, effects, *, before=()):
    """Return an agent that sends two mails, and then asks before a credit. Its model reuses a call's id."""

    async def mail() -> str:
        effects["mail"] += 1
        return "sent"

    async def credit(cents: int) -> str:
        effects["credit"] += 1
        return "credited"

    async def ask(ctx, requests, token):
        effects["asked"] += 1

    tools = [Tool(mail), Tool(credit, requires_approval=True)]
    toolsets = [FunctionToolset([each], id=each.name) for each in tools]
    durability = RaftDurability(event_stream_handler=ignore if form == "streaming" else None)
    return Agent(
        FallbackModel(script.model),
        name="support",
        **({"toolsets": toolsets} if form == "regrouped" else {"tools": tools}),
        capabilities=[*before, HandleDeferredToolCalls(ask), durability],
    )


def script_of():
    mail = [("mail", "{}", "0")]
    return Script(mail, mail, [("credit", '{"cents": 5}', "0")], ["Done."])


def job_of(agent):
    @raftstate.job(name="reply", retries=0)
    async def reply(job: raftstate.AsyncJobContext) -> str:
        with durable(job):
            return (await agent.run("help")).output

    return reply


@pytest.mark.parametrize(("old", "new"), [*permutations(["plain", "streaming"]), ("plain", "regrouped")])
async def test_a_job_goes_on_after_a_deploy(async_store, monkeypatch, old, new):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.1)
    effects, script = Counter(), script_of()
    first, second = (job_of(release(each, script, effects)) for each in (old, new))
    job = await async_store.queue(first).add()
    await JobDriver().run_async(async_store, first)
    await job.refresh()
    [wait] = job.waiting_for
    calls = [{"tool": "credit", "arguments": {"cents": 5}}]
    assert (wait.question, wait.schema) == (
        {"question": "Allow credit?", "calls": calls},
        {"type": "boolean"},
    )
    await job.send(wait.topic, True)
    await JobDriver().run_async(async_store, second)
    assert await job.result(0) == "Done."
    assert (effects, len(script.requests)) == (Counter(mail=2, asked=1, credit=1), 4)


async def test_a_workflow_repeats_nothing_after_each_of_several_deploys(async_store):
    effects, script = Counter(), script_of()
    allow = HandleDeferredToolCalls(lambda ctx, requests: requests.build_results(approve_all=True))
    for form in ("streaming", "regrouped", "plain"):
        async with async_store.workflow("ticket").claim() as run:
            with durable(run):
                assert (await release(form, script, effects, before=[allow]).run("help")).output == "Done."
    assert (effects, len(script.requests)) == (Counter(mail=2, credit=1), 4)


async def test_a_stored_list_of_tools_never_hides_a_finished_call_from_the_model(async_store):
    script = Script([("mail", "{}", "0")], ["Done."], failures={2: [OSError("down")]})
    mail = Tool(lambda: "sent", name="mail")

    async def run(own, listed):
        toolset = DynamicToolset(lambda ctx: FunctionToolset(listed), id="listed")
        agent = Agent(script.model, name="a", tools=own, toolsets=[toolset], capabilities=[RaftDurability()])
        async with async_store.workflow("ticket").claim() as claim:
            with durable(claim):
                return (await agent.run("help")).output

    with pytest.raises(OSError, match="down"):
        await run([mail], [])
    with pytest.raises(raftstate.FailedPreconditionError, match="call_tool:mail for 0"):
        await run([], [mail])
    assert (await run([mail], []), len(script.requests)) == ("Done.", 3)


async def test_the_question_has_only_the_calls_that_other_handlers_have_left_open(async_store):
    effects = Counter()
    script = Script([("credit", '{"cents": 1}', "small"), ("credit", '{"cents": 999}', "large")], ["Done."])
    small = HandleDeferredToolCalls(lambda ctx, requests: requests.build_results(approvals={"small": True}))
    reply = job_of(release("plain", script, effects, before=[small]))
    job = await async_store.queue(reply).add()
    await JobDriver().run_async(async_store, reply)
    await job.refresh()
    assert job.waiting_for[0].question["calls"] == [{"tool": "credit", "arguments": {"cents": 999}}]
    await job.send(job.waiting_for[0].topic, False)
    await JobDriver().run_async(async_store, reply)
    assert (await job.result(0), effects["credit"]) == ("Done.", 1)
