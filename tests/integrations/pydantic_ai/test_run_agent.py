"""`run_agent`: an agent of Pydantic AI in a job, with steps, tokens, approvals and a chat."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import timedelta
from decimal import Decimal

import pytest

import raftstate
from raftstate.models.queue.run import journal
from raftstate.testing import JobDriver

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")

from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    ModelRetry,
    RunContext,
    Tool,
    ToolReturn,
)
from pydantic_ai.capabilities import Capability, HandleDeferredToolCalls
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import (
    ModelResponse,
    TextPart,
)
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import FunctionToolset

from raftstate.integrations.pydantic_ai import run_agent
from tests.integrations.dialogues.__main__ import play
from tests.integrations.dialogues.with_pydantic_ai import plain
from tests.integrations.pydantic_ai.script import Script


def job_of(agent, *, retries=0, chat=False, **options):
    @raftstate.job(name="reply", retries=retries, wait=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
        given = {"chat": job.store.conversation("chat")} if chat else {}
        reply.result = await run_agent(job, agent, text, **given, **options)
        return str(reply.result.output)

    return reply


async def work(store, definition, job):
    await JobDriver().run_async(store, definition, skip=0)
    await job.refresh()


async def updates(follower):
    found = []
    with pytest.raises(raftstate.WaitTimeoutError):  # noqa: PT012
        while True:
            found.append(await follower.next(0))
    return found


def desk(effects, script, **options):
    async def mail() -> str:
        effects["mail"] += 1
        return "sent"

    async def credit(cents: int) -> str:
        effects["credit"] += 1
        return f"credited {cents}"

    return Agent(script.model, tools=[mail, Tool(credit, requires_approval=True)], **options)


def desk_script(**options):
    return Script(
        ["Let me look.", ("mail", "{}", "c1")], [("credit", '{"cents": "5"}', "c2")], ["Done."], **options
    )


@pytest.mark.parametrize("answer", [True, False])
async def test_an_approval_is_a_question_and_nothing_runs_twice(async_store, answer):
    effects, script = Counter(), desk_script()
    reply = job_of(desk(effects, script))
    job = await async_store.queue(reply).add("help")
    await work(async_store, reply, job)
    assert [each.id async for each in async_store.queue(reply).jobs(waiting_for="question")] == [job.id]
    [wait] = job.waiting_for
    assert wait.question == {"question": "Allow credit?", "tool": "credit", "arguments": {"cents": 5}}
    await job.send(wait.topic, answer)
    await work(async_store, reply, job)
    assert await job.result(0) == "Done."
    assert (effects, len(script.requests)) == (Counter(mail=1, credit=int(answer)), 3)
    told = script.requests[-1][-1]["parts"][0]["content"]
    assert told == ("credited 5" if answer else "The tool call was denied.")
    tokens = [(each.source, each.data) async for each in job.events() if each.kind == "token"]
    assert "".join(text for _, text in tokens) == "Let me look.Done."
    assert {source for source, _ in tokens} == {"model 1", "model 3"}


async def test_an_approval_that_times_out_is_denied(async_store):
    effects, script = Counter(), desk_script()
    reply = job_of(desk(effects, script), approval_timeout=timedelta(days=3))
    job = await async_store.queue(reply).add("help")
    await JobDriver().run_async(async_store, reply)
    assert (await job.result(0), effects["credit"]) == ("Done.", 0)
    assert script.requests[-1][-1]["parts"][0]["content"] == "Nobody has approved this call in time."


async def test_a_second_yes_approves_no_other_call(async_store):
    effects = Counter()
    script = Script([("credit", '{"cents": 1}', "0")], [("credit", '{"cents": 999}', "0")], ["Done."])
    reply = job_of(desk(effects, script))
    job = await async_store.queue(reply).add("help")
    await work(async_store, reply, job)
    for _ in range(2):
        await job.send(job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    assert (effects["credit"], job.waiting_for[0].question["arguments"]) == (1, {"cents": 999})


@pytest.mark.parametrize("how", ["again", "retry"])
async def test_a_late_yes_approves_no_call_of_a_dialogue_that_began_anew(async_store, how):
    effects, script = Counter(), Script([("credit", '{"cents": 1}', "0")], ["Done."])

    @raftstate.job(retries=0)
    async def reply(job: raftstate.AsyncJobContext, how: str) -> None:
        await run_agent(job, desk(effects, script), "help")
        if how == "again":
            await job.again("retry")
        raise OSError("busy")

    job = await async_store.queue(reply).add(how)
    await work(async_store, reply, job)
    await job.send(topic := job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    if how == "retry":
        await job.retry(from_step="model 1")
    await job.send(topic, True)
    await work(async_store, reply, job)
    assert (job.status, effects["credit"]) == ("waiting", 1)


@pytest.mark.slow  # the replay waits ten seconds for the missing call
async def test_a_deploy_that_removes_an_approval_does_not_run_a_denied_call(async_store, monkeypatch):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.1)
    effects, script = Counter(), Script([("credit", "{}", "1")], ["Done."])
    asks, runs = (
        job_of(
            Agent(
                script.model, tools=[Tool(lambda: effects.update("c"), name="credit", requires_approval=it)]
            )
        )
        for it in (True, False)
    )
    job = await async_store.queue(asks).add("help")
    await work(async_store, asks, job)
    await job.send(job.waiting_for[0].topic, False)
    await work(async_store, runs, job)
    assert (job.status, effects) == ("dead", Counter())
    assert "from_step='approve credit 1'" in job.error
    await job.retry(from_step="approve credit 1")
    await work(async_store, runs, job)
    assert (job.status, effects) == ("done", Counter("c"))


async def test_more_approvals_than_a_job_has_waits(async_store):
    effects = Counter()
    script = Script([("credit", '{"cents": 1}', f"c{number}") for number in range(31)], ["Done."])
    reply = job_of(desk(effects, script))
    job = await async_store.queue(reply).add("help")
    for count in (20, 11):
        await work(async_store, reply, job)
        assert len(job.waiting_for) == count
        for wait in job.waiting_for:
            await job.send(wait.topic, True)
    await work(async_store, reply, job)
    assert (job.status, effects["credit"]) == ("done", 31)


async def test_the_agent_s_own_handler_answers_first(async_store):
    effects = Counter()
    allow = HandleDeferredToolCalls(lambda ctx, requests: requests.build_results(approve_all=True))
    reply = job_of(desk(effects, desk_script(), capabilities=[allow]))
    job = await async_store.queue(reply).add("help")
    await work(async_store, reply, job)
    assert (job.status, effects["credit"]) == ("done", 1)


@pytest.mark.parametrize("streams", [True, False])
async def test_a_deploy_that_changes_streaming_toolsets_and_instructions_repeats_nothing(
    async_store, streams
):
    effects, script = Counter(), desk_script()
    first = desk(effects, script)
    job = await async_store.queue(job_of(first)).add("help")
    await work(async_store, job_of(first, stream=streams), job)
    await job.send(job.waiting_for[0].topic, True)
    seen = []

    async def show(ctx, events):
        seen.extend([each async for each in events])

    toolsets = [FunctionToolset([each], id=each.name) for each in first.toolsets[0].tools.values()]
    second = Agent(script.model, name="new", instructions="Be brief.", toolsets=toolsets)
    await work(async_store, job_of(second, stream=not streams, event_stream_handler=show), job)
    assert (job.status, effects, len(script.requests)) == ("done", Counter(mail=1, credit=1), 3)
    assert seen


class Receipt(BaseModel):
    amount: Decimal


async def test_replays_give_the_requests_result_and_history_of_the_framework_alone(async_store):
    effects = Counter()
    helper = Agent(FunctionModel(lambda messages, info: ModelResponse([TextPart("advice")])))
    script = Script(
        [(name, "{}", name) for name in ("typed", "rich", "picky", "delegate", "note", "careful")],
        [("load_capability", '{"id": "extra"}', "load")],
        [("hidden", "{}", "hidden")],
        [("final_result", '{"amount": "19.90"}', "end")],
    )
    extra = Capability(id="extra", description="More.", defer_loading=True)
    agent = Agent(script.model, output_type=Receipt, capabilities=[extra])
    extra.tool_plain(name="hidden")(lambda: effects.update(["hidden"]))

    @agent.tool_plain
    def typed() -> list[Receipt]:
        effects["typed"] += 1
        return [Receipt(amount=Decimal("1.50"))]

    @agent.tool_plain
    async def rich() -> ToolReturn:
        effects["rich"] += 1
        picture = BinaryContent(b"\x89\xff", media_type="image/png")
        return ToolReturn({"big": 2**70, "file": picture}, content=["See:", picture], metadata={"a": 1})

    @agent.tool_plain
    async def picky() -> str:
        effects["picky"] += 1
        raise ModelRetry("Not like that.")

    @agent.tool
    async def delegate(ctx: RunContext) -> str:
        effects["delegate"] += 1
        return (await helper.run("?", usage=ctx.usage)).output

    @agent.tool
    async def note(ctx: RunContext) -> None:
        effects["note"] += 1
        ctx.enqueue("Remember the time.")

    @agent.tool
    async def careful(ctx: RunContext) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        effects["careful"] += 1
        return "done"

    allow = [HandleDeferredToolCalls(lambda ctx, requests: requests.build_results(approve_all=True))]
    alone = await agent.run("go", capabilities=allow)
    requests, once = script.requests[:], effects.copy()
    script.requests.clear(), effects.clear()
    reply = job_of(agent, stream=False, capabilities=allow)
    job = await async_store.queue(reply).add("go")
    await JobDriver(replay=True).run_async(async_store, reply)
    await job.result(0)
    assert (script.requests, effects) == (requests, once)
    assert (reply.result.output, reply.result.usage) == (Receipt(amount=Decimal("19.90")), alone.usage)
    assert plain(reply.result.all_messages()) == plain(alone.all_messages())


async def test_a_tool_can_not_change_the_run_in_a_way_that_is_not_stored(async_store):
    async def submit(ctx: RunContext) -> None:
        await ctx.submit_output("final_result", {"amount": 1})

    reply = job_of(Agent(Script([("submit", "{}", "1")]).model, output_type=Receipt, tools=[submit]))
    job = await async_store.queue(reply).add("go")
    await work(async_store, reply, job)
    assert "can't call ctx.submit_output()" in job.error


async def test_a_failed_tool_lets_its_sibling_finish_and_runs_again_in_the_next_try(async_store):
    effects = Counter()

    async def slow() -> str:
        effects["begun"] += 1
        await asyncio.sleep(0.1)
        return "ok"

    async def flaky() -> str:
        effects["flaky"] += 1
        if effects["flaky"] == 1:
            raise OSError("busy")
        return "ok"

    script = Script([("slow", "{}", "1"), ("flaky", "{}", "2")], ["Done."])
    reply = job_of(Agent(script.model, tools=[slow, flaky]), retries=1)
    job = await async_store.queue(reply).add("go")
    await work(async_store, reply, job)
    assert (job.status, effects, len(script.requests)) == ("done", Counter(begun=1, flaky=2), 2)


@pytest.mark.parametrize("value", [object(), "\udc80", ToolReturn("sent", metadata=object())])
async def test_a_result_that_can_not_be_stored_repeats_no_tool_and_cuts_off_the_draft(async_store, value):
    effects = Counter()

    async def slow() -> None:
        await asyncio.sleep(0.1)
        effects["slow"] += 1

    async def mail() -> object:
        effects["mail"] += 1
        return value

    script = Script([("slow", "{}", "1"), ("mail", "{}", "2")], ["Done."])
    reply = job_of(Agent(script.model, tools=[slow, mail]), retries=2, chat=True)
    job = await async_store.queue(reply).add("go")
    await work(async_store, reply, job)
    assert (job.status, effects) == ("dead", Counter(slow=1, mail=1))
    assert "'mail 2' has done its work" in job.error
    assert [each.is_cut_off for each in await async_store.conversation("chat").unfinished()] == [True]


async def test_a_passing_error_of_the_model_follows_retry_after_and_a_final_one_fails_the_try(async_store):
    busy = ModelHTTPError(429, "m", headers={"retry-after": "3600"})
    script = Script(["Done."], failures={1: [busy, ModelHTTPError(400, "m")]})
    reply = job_of(Agent(script.model))
    job = await async_store.queue(reply).add("go")
    await work(async_store, reply, job)
    [wait] = job.waiting_for
    assert (wait.kind, wait.until - wait.since) == ("sleep", timedelta(hours=1))
    await JobDriver().run_async(async_store, reply)
    await job.refresh()
    assert (job.status, len(script.requests)) == ("dead", 2)
    await job.retry()
    await work(async_store, reply, job)
    assert await job.result(0) == "Done."


async def test_two_runs_need_names_and_a_run_in_a_tool_has_steps_of_its_own(async_store):
    inner, outer = Script(["Inner."]), Script([("ask", "{}", "1")], ["Outer."])
    failures = [OSError("busy")]

    async def ask(ctx: RunContext) -> str:
        result = await run_agent(ctx.deps, Agent(inner.model), "?")
        if failures:
            raise failures.pop()
        return result.output

    @raftstate.job(retries=1, wait=0)
    async def both(job: raftstate.AsyncJobContext, second: str) -> None:
        await run_agent(job, Agent(outer.model, tools=[ask]), "go", deps=job)
        await run_agent(job, Agent(inner.model), "go", name=second)

    named = await async_store.queue(both).add("second")
    await work(async_store, both, named)
    assert (named.status, len(inner.requests), len(outer.requests)) == ("done", 2, 2)
    unnamed = await async_store.queue(both).add("")
    await work(async_store, both, unnamed)
    assert "give each run a name=" in unnamed.error


async def test_the_tools_of_an_mcp_server_are_steps(async_store):
    fastmcp = pytest.importorskip("fastmcp", reason="pip install '.[fastmcp]'")
    from pydantic_ai.mcp import MCPToolset

    server, effects = fastmcp.FastMCP("shop"), Counter()

    @server.tool
    def ship(item: str) -> str:
        effects[item] += 1
        return "shipped"

    script = Script([("ship", '{"item": "book"}', "1")], ["Done."])
    reply = job_of(Agent(script.model, toolsets=[MCPToolset(server).approval_required()]))
    job = await async_store.queue(reply).add("go")
    await work(async_store, reply, job)
    await job.send(job.waiting_for[0].topic, True)
    await JobDriver(replay=True).run_async(async_store, reply)
    assert (await job.result(0), effects, len(script.requests)) == ("Done.", Counter(book=1), 2)


# ---- with a chat


async def test_the_draft_survives_an_approval_and_the_turn_is_appended_once(async_store):
    reply = job_of(desk(Counter(), desk_script(), instructions="A secret."), chat=True)
    chat = async_store.conversation("chat", owner="ada")
    await chat.append({"role": "user", "content": "help"}, id="m1", pending=True)
    job = await async_store.queue(reply).add("help", id="m1", owner="ada")
    await work(async_store, reply, job)
    follower = chat.follow()
    assert [(each.kind, getattr(each.data, "text", None)) for each in await updates(follower)] == [
        ("message", None),
        ("part", "Let me look."),
    ]
    await job.send(job.waiting_for[0].topic, True)
    await JobDriver(replay=True).run_async(async_store, reply)
    [answer] = await updates(follower)
    assert (answer.data.content, answer.data.answers) == ({"role": "assistant", "content": "Done."}, ("m1",))
    assert "secret" not in answer.sse()
    assert (await chat.length(), await chat.pending(), await chat.unfinished()) == (2, [], [])


async def test_the_draft_drops_a_failed_attempt_and_is_cut_off_when_the_try_fails(async_store):
    failures = {2: [ModelHTTPError(503, "m", headers={"retry-after": "0"})], 3: [ModelHTTPError(400, "m")]}
    reply = job_of(desk(Counter(), desk_script(failures=failures)), chat=True)
    chat, job = async_store.conversation("chat"), await async_store.queue(reply).add("help")
    await work(async_store, reply, job)
    assert [(each.text, each.is_cut_off) for each in await chat.unfinished()] == [("Let me look.", False)]
    await job.send(job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    assert [(each.text, each.is_cut_off) for each in await chat.unfinished()] == [("Let me look.", True)]
    await job.retry()
    await work(async_store, reply, job)
    assert [each.content["content"] for each in await chat.messages()] == ["help", "", "Done."]


async def test_a_cancel_of_a_running_job_cuts_off_the_draft(async_store):
    has_begun = asyncio.Event()

    async def hang() -> None:
        has_begun.set()
        await asyncio.Event().wait()

    reply = job_of(Agent(Script(["Wait.", ("hang", "{}", "1")]).model, tools=[hang]), chat=True)
    job, chat = await async_store.queue(reply).add("help"), async_store.conversation("chat")
    async with async_store.worker(reply):
        await has_begun.wait()
        await job.cancel(tidy=False)
    assert [(each.text, each.is_cut_off) for each in await chat.unfinished()] == [("Wait.", True)]


async def test_a_retry_from_the_first_step_appends_the_question_once(async_store):
    reply = job_of(Agent(Script(["Done."], failures={1: [ModelHTTPError(400, "m")]}).model), chat=True)
    job, chat = await async_store.queue(reply).add("help"), async_store.conversation("chat")
    await work(async_store, reply, job)
    await job.retry(from_step="chat question")
    await work(async_store, reply, job)
    assert [each.content["content"] for each in await chat.messages()] == ["help", "Done."]


async def test_a_chat_that_begins_with_a_greeting_keeps_the_system_prompt(async_store):
    script = Script(["Noted."])
    reply = job_of(Agent(script.model, system_prompt="Be kind."), chat=True)
    await async_store.conversation("chat").append({"role": "assistant", "content": "Welcome."})
    for text in ("one", "two"):
        await work(async_store, reply, await async_store.queue(reply).add(text))
    said = [part["content"] for message in script.requests[-1] for part in message["parts"]]
    assert said == ["Be kind.", "Welcome.", "one", "Noted.", "two"]


async def test_a_chat_goes_on_after_a_turn_that_ended_with_an_external_call(async_store):
    async def locate() -> str:
        raise CallDeferred

    agent = Agent(
        Script([("locate", "{}", "1")]).model, tools=[locate], output_type=[str, DeferredToolRequests]
    )
    for reply in (job_of(agent, chat=True), job_of(Agent(Script(["Fine."]).model), chat=True)):
        await work(async_store, reply, job := await async_store.queue(reply).add("go"))
    assert await job.result(0) == "Fine."


async def test_later_turns_get_the_framework_s_messages_and_leave_out_questions_that_wait(async_store):
    script = Script([("mail", "{}", "1")], ["Sent."])
    agent = desk(Counter(), script, system_prompt="Be kind.")
    first = await agent.run("one")
    await agent.run("two", message_history=first.all_messages())
    alone = script.requests[:]
    script.requests.clear()
    reply, chat = job_of(agent, chat=True, stream=False), async_store.conversation("chat")
    for text in ("one", "two"):
        await chat.append({"role": "user", "content": text}, id=text, pending=True)
        await async_store.queue(reply).add(text, id=text, group="chat")
    await JobDriver(replay=True).run_async(async_store, reply)
    assert script.requests == alone


async def test_the_model_sees_edits_and_what_people_have_written(async_store):
    script = Script(["Noted."])
    reply, chat = job_of(Agent(script.model), chat=True), async_store.conversation("chat")
    await work(async_store, reply, await async_store.queue(reply).add("My PIN is 1234"))
    await chat.edit((await chat.messages())[0].id, {"role": "user", "content": "My PIN is ****"})
    await chat.append({"role": "assistant", "content": "Ada here."}, by="ada")
    await work(async_store, reply, await async_store.queue(reply).add("Hello"))
    said = [part["content"] for message in script.requests[-1] for part in message["parts"]]
    assert said == ["My PIN is ****", "Noted.", "Ada here.", "Hello"]


async def test_a_job_whose_id_names_an_answered_question_asks_its_own(async_store):
    reply, chat = job_of(Agent(Script(["Yes."]).model), chat=True), async_store.conversation("chat")
    await chat.append({"role": "user", "content": "old"}, id="7")
    await work(async_store, reply, await async_store.queue(reply).add("new", id="7"))
    assert [each.content["content"] for each in await chat.messages()] == ["old", "new", "Yes."]


async def test_a_chat_that_was_deleted_during_an_approval_stays_deleted(async_store):
    reply, chat = job_of(desk(Counter(), desk_script()), chat=True), async_store.conversation("chat")
    job = await async_store.queue(reply).add("help")
    await work(async_store, reply, job)
    await chat.delete()
    await job.send(job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    assert (job.status, await chat.length(), await chat.unfinished()) == ("done", 0, [])


async def test_the_chat_is_the_owner_s_and_an_export_has_its_history(async_store):
    from raftstate.admin.export.conversations import ConversationLine
    from raftstate.admin.export.lines import Wanted

    script = Script([("mail", "{}", "1")], ["Sent."])
    reply, chat = job_of(desk(Counter(), script), chat=True), async_store.conversation("chat")
    await work(async_store, reply, await async_store.queue(reply).add("one", owner="ada"))
    assert await chat.owner() == "ada"
    line, *messages = [each async for each in ConversationLine.export(async_store, Wanted(owner="ada"))]
    await line.write(messages, async_store, replaces=True)
    await work(async_store, reply, await async_store.queue(reply).add("two", owner="ada"))
    assert [part["part_kind"] for message in script.requests[2] for part in message["parts"]] == [
        *("user-prompt", "tool-call", "tool-return", "text", "user-prompt")
    ]
    stranger = await async_store.queue(reply).add("three", owner="bob")
    await work(async_store, reply, stranger)
    assert "must belong to the job's owner 'bob'" in stranger.error
    await async_store.forget("ada", **({} if async_store.encryption else {"plain": True}))
    assert await chat.length() == 0


@pytest.mark.gate
async def test_random_dialogues_with_kills_and_deploys(async_store):
    figures, problems = await play(async_store, "pydantic_ai", range(4), 0)
    assert (problems, figures["kills"] > 0) == ([], True)


async def test_an_agent_of_another_framework_is_refused(async_store):
    reply = job_of(object())
    job = await async_store.queue(reply).add("go")
    await work(async_store, reply, job)
    assert "this run_agent is for Pydantic AI" in job.error
