"""`run_agent`: an agent of the OpenAI Agents SDK in a job, with steps, tokens, approvals and a chat."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from datetime import timedelta
from decimal import Decimal

import pytest

from raftstate.models.queue.run import journal
from raftstate.testing import JobDriver

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
from agents import Agent, ModelSettings, RunConfig, RunContextWrapper, Runner, function_tool, handoff
from agents.mcp import MCPServer
from agents.skills import ScriptRuntime
from agents.testing import ScriptedModel
from mcp import types as mcp_types
from openai.types.responses.response_output_item import McpApprovalRequest
from pydantic import BaseModel

from tests.integrations.dialogues.__main__ import play
from tests.integrations.openai_desk import Script, desk, item_of, job_of, work


class BusyError(Exception):
    status_code, retry_after = 429, 3600


class Receipt(BaseModel):
    amount: Decimal


class Shop(MCPServer):
    """An MCP server with the tools of the desk."""

    name = "shop"

    def __init__(self, effects):
        super().__init__(require_approval={"credit": "always"})
        self.effects = effects

    connect = cleanup = list_prompts = get_prompt = None

    async def list_tools(self, run_context=None, agent=None):
        return [mcp_types.Tool(name=each, input_schema={"type": "object"}) for each in ("mail", "credit")]

    async def call_tool(self, tool_name, arguments, meta=None):
        self.effects[tool_name] += 1
        return mcp_types.CallToolResult(content=[mcp_types.TextContent(type="text", text="ok")])


def desk_script(*more):
    return Script(
        ["Let me look.", ("mail", "{}", "c1")], [("credit", '{"cents": 5}', "c2")], *more, ["Done."]
    )


async def assert_same_as_alone(store, build, **options):
    """Run what `build` returns alone and in a job, and approve all. Return the job's result and its agent."""
    once, effects = Counter(), Counter()
    agent, *scripts = build(once)
    alone = await Runner.run(agent, "go")
    while alone.interruptions:
        state = alone.to_state()
        for each in alone.interruptions:
            state.approve(each)
        alone = await Runner.run(agent, state)
    agent, *ours = build(effects)
    before = vars(agent).copy()
    job = await work(store, reply := job_of(agent, **options))
    while job.waiting_for:
        for wait in job.waiting_for:
            await job.send(wait.topic, True)
        await work(store, reply, job)
    await job.result(0)
    result = reply.result
    assert ([each.requests for each in ours], effects) == ([each.requests for each in scripts], once)
    assert (result.final_output, result.to_input_list()) == (alone.final_output, alone.to_input_list())
    assert result.context_wrapper.usage == alone.context_wrapper.usage
    assert isinstance(result, agents.RunResult)
    assert vars(agent) == before
    return result, agent


# ---- approvals


@pytest.mark.parametrize("answer", [True, False])
async def test_an_approval_is_a_question_and_nothing_runs_twice(async_store, answer):
    effects, script = Counter(), desk_script()
    job = await work(async_store, reply := job_of(desk(effects, script)))
    [wait] = job.waiting_for
    assert wait.question == {"question": "Allow credit?", "tool": "credit", "arguments": {"cents": 5}}
    await job.send(wait.topic, answer)
    await work(async_store, reply, job)
    assert (await job.result(0), effects) == ("Done.", Counter(mail=1, credit=int(answer)))
    assert script.told == ["sent", "credited 5" if answer else "Tool execution was not approved."]
    tokens = [(each.source, each.data) async for each in job.events() if each.kind == "token"]
    assert tokens == [("model 1", "Let me look."), ("model 3", "Done.")]


async def test_an_approval_that_times_out_is_denied(async_store):
    effects, script = Counter(), desk_script()
    reply = job_of(desk(effects, script), approval_timeout=timedelta(days=3))
    job = await async_store.queue(reply).add("go")
    await JobDriver().run_async(async_store, reply)
    assert (await job.result(0), effects["credit"]) == ("Done.", 0)
    assert script.told[-1] == "Nobody has approved this call in time."


@pytest.mark.parametrize(("arguments", "asks"), [('{"cents": 5}', False), ('{"cents": "500"}', True)])
async def test_a_policy_does_not_judge_arguments_that_validation_changes(async_store, arguments, asks):
    async def is_large(ctx, given, id):
        return given["cents"] == 500

    agent = desk(Counter(), Script([("credit", arguments, "1")], ["Done."]))
    agent.tools[1].needs_approval = is_large
    assert bool((await work(async_store, job_of(agent))).waiting_for) == asks


async def test_a_hosted_mcp_server_s_approval_is_a_question(async_store):
    request = McpApprovalRequest(
        id="r1", name="ship", arguments="{}", server_label="s", type="mcp_approval_request"
    )
    hosted = agents.HostedMCPTool({"type": "mcp", "server_label": "s", "require_approval": "always"})

    def build(effects):
        script = Script([request], ["Done."])
        return Agent("a", model=script, tools=[hosted]), script

    result, _ = await assert_same_as_alone(async_store, build, stream=False)
    assert [each["approve"] for each in result.to_input_list() if "approve" in each] == [True]


# ---- tools


async def test_the_tools_of_an_mcp_server_are_steps(async_store):
    def build(effects):
        script = desk_script()
        return Agent("a", model=script, mcp_servers=[Shop(effects)]), script

    await assert_same_as_alone(async_store, build)


@pytest.mark.parametrize("streams", [True, False])
async def test_a_deploy_that_changes_streaming_tools_and_instructions_repeats_nothing(async_store, streams):
    effects, script = Counter(), desk_script()
    versions = [
        desk(effects, script),
        Agent("b", model=script, instructions="Hi", mcp_servers=[Shop(effects)]),
    ]
    job = await work(async_store, job_of(versions[streams], stream=streams))
    await job.send(job.waiting_for[0].topic, True)
    await work(async_store, job_of(versions[not streams], stream=not streams), job)
    assert (job.status, effects, len(script.calls)) == ("done", Counter(mail=1, credit=1), 3)


@pytest.mark.gate
async def test_the_model_gets_objects_images_errors_and_timeouts_as_from_the_sdk_alone(async_store):
    def build(effects):
        helper = Script(["advice"])

        def tool(name, output, **options):
            async def call(ctx: RunContextWrapper):
                effects[name] += 1
                return await output(ctx) if callable(output) else output

            return function_tool(call, name_override=name, **options)

        tools = [
            tool("object", {"receipt": Receipt(amount=Decimal("1.50")), "pair": (1, 2**70), "raw": b"\xff"}),
            tool("none", None),
            tool("image", [agents.ToolOutputImage(image_url="data:,"), agents.ToolOutputText(text="See")]),
            tool("broken", lambda ctx: 1 / 0),
            tool("late", lambda ctx: asyncio.Event().wait(), timeout=0.01),
            tool("delegate", lambda ctx: delegate(ctx)),
            tool("schema", Receipt(amount=Decimal(2)), output_type=Receipt),
        ]

        async def delegate(ctx):
            config = ctx.run_config
            return (
                await Runner.run(Agent("h", model=helper), "?", context=ctx, run_config=config)
            ).final_output

        script = Script([(each.name, "{}", each.name) for each in tools], ['{"amount": "19.90"}'])
        return Agent("a", model=script, tools=tools, output_type=Receipt), script, helper

    result, _ = await assert_same_as_alone(async_store, build, output_type=Receipt)
    assert result.final_output == Receipt(amount=Decimal("19.90"))


async def test_a_tool_s_object_can_be_the_final_output(async_store):
    @function_tool
    def pay() -> Receipt:
        return Receipt(amount=Decimal("1.50"))

    def build(effects):
        script = Script([("pay", "{}", "1")])
        options = {"output_type": Receipt, "tool_use_behavior": "stop_on_first_tool"}
        return Agent("a", model=script, tools=[pay], **options), script

    await assert_same_as_alone(async_store, build)


async def test_an_output_of_another_type_fails_the_try(async_store):
    job = await work(async_store, job_of(Agent("a", model=Script(["Hi"])), output_type=Receipt))
    assert "validation error for Receipt" in job.error


@pytest.mark.parametrize("nested", [False, True])
async def test_a_failed_tool_lets_its_sibling_finish_and_runs_again_in_the_next_try(async_store, nested):
    effects, begun, failed = Counter(), asyncio.Event(), asyncio.Event()

    @function_tool
    async def slow() -> str:
        effects["begun"] += 1
        begun.set()
        await failed.wait()
        await asyncio.sleep(0.1)  # a slow service
        return "ok"

    @function_tool(failure_error_function=None)
    async def flaky() -> str:
        effects["flaky"] += 1
        await begun.wait()
        if not failed.is_set():
            failed.set()
            raise OSError("busy")
        return "ok"

    if nested:
        slow = Agent("b", model=Script([("slow", "{}", "3")], ["ok"]), tools=[slow]).as_tool("slow", "")
    script = Script([("slow", '{"input": "?"}' if nested else "{}", "1"), ("flaky", "{}", "2")], ["Done."])
    reply = job_of(Agent("a", model=script, tools=[slow, flaky]), retries=1)
    job = await async_store.queue(reply).add("go")
    await JobDriver().run_async(async_store, reply)
    assert (await job.result(0), effects, script.told) == ("Done.", Counter(begun=1, flaky=2), ["ok", "ok"])


# ---- several agents


@pytest.mark.slow
async def test_handoffs_in_a_cycle_run_their_callback_once(async_store):
    def build(effects):
        first = Script([("transfer_to_desk", '{"amount": 1}', "h1")], ["Bye."])
        second = Script([("credit", '{"cents": 5}', "c")], [("transfer_to_triage", "{}", "h2")])
        triage = Agent("triage", model=first)
        billing = desk(
            effects, second, handoffs=[triage], model_settings=ModelSettings(tool_choice="required")
        )
        noted = lambda ctx, receipt: effects.update([receipt.amount])  # noqa: E731
        triage.handoffs.append(handoff(billing, on_handoff=noted, input_type=Receipt))
        return triage, first, second

    result, triage = await assert_same_as_alone(async_store, build)
    assert result.last_agent is result.new_items[0].agent is triage


@pytest.mark.slow
@pytest.mark.parametrize("on_stream", [None, lambda event: None])
async def test_an_agent_that_is_a_tool_has_steps_and_approvals(async_store, on_stream):
    async def all_items(result):
        return json.dumps(result.to_input_list(), sort_keys=True)

    def build(effects):
        inner, middle = desk_script(), Script([("inner", '{"input": "b"}', "m")], ["Middle."])
        outer = Script([("middle", '{"input": "a"}', "o")], ["Outer."])
        clerk = desk(effects, inner, model_settings=ModelSettings(tool_choice="required"))
        tool = clerk.as_tool("inner", "", all_items, on_stream=on_stream)
        tool = Agent("middle", model=middle, tools=[tool]).as_tool("middle", "", needs_approval=True)
        return Agent("outer", model=outer, tools=[tool]), inner, middle, outer

    await assert_same_as_alone(async_store, build)


@pytest.mark.slow
async def test_two_calls_of_an_agent_that_is_a_tool_ask_at_once_and_get_their_own_answers(async_store):
    def answer(call):
        if len(call.input) == 1:
            return [item_of(("credit", '{"cents": 5}', f"for {call.input[0]['content']}"))]
        return [item_of(call.input[-1]["output"])]

    effects, inner = Counter(), ScriptedModel([{"responder": answer}] * 4)
    outer = Script([("ask", json.dumps({"input": each}), each) for each in "ab"], ["Done."])
    reply = job_of(Agent("a", model=outer, tools=[desk(effects, inner).as_tool("ask", "")]))
    job = await work(async_store, reply)
    topics = sorted(each.topic for each in job.waiting_for)
    assert topics == ["approve ask a: credit for a", "approve ask b: credit for b"]
    for topic, is_allowed in zip(topics, (False, True), strict=True):
        await job.send(topic, is_allowed)
        await work(async_store, reply, job)
    assert (effects, outer.told) == (Counter(credit=1), ["Tool execution was not approved.", "credited 5"])


@pytest.mark.parametrize("on_stream", [None, lambda event: None])
async def test_a_long_pause_within_an_agent_that_is_a_tool_frees_the_worker(async_store, on_stream):
    @function_tool
    async def slow() -> str:
        effects["slow"] += 1
        await asyncio.sleep(0.2)  # a slow service
        return "ok"

    effects, inner = Counter(), Script([("mail", "{}", "1")], BusyError(), ["Sent."])
    outer = Script([("ask", '{"input": "?"}', "1"), ("slow", "{}", "2")], ["Done."])
    ask = desk(effects, inner).as_tool("ask", "", on_stream=on_stream)
    reply = job_of(Agent("a", model=outer, tools=[ask, slow]))
    job = await work(async_store, reply)
    assert [each.kind for each in job.waiting_for] == ["sleep"]
    await JobDriver().run_async(async_store, reply)
    assert (await job.result(0), effects, outer.told) == ("Done.", Counter(mail=1, slow=1), ["Sent.", "ok"])


@pytest.mark.gate
@pytest.mark.parametrize("on_stream", [None, lambda event: None])
async def test_a_removed_approval_within_an_agent_tool_fails_the_try(async_store, monkeypatch, on_stream):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.1)
    effects = Counter()
    inner = desk(effects, Script([("credit", '{"cents": 5}', "c")], ["Paid."]))
    outer = Script([("ask", '{"input": "?"}', "o")], ["Done."])
    reply = job_of(Agent("a", model=outer, tools=[inner.as_tool("ask", "", on_stream=on_stream)]))
    job = await work(async_store, reply)
    await job.send("approve ask o: credit c", False)
    inner.tools[1].needs_approval = False
    await work(async_store, reply, job)
    assert (job.status, effects, len(outer.calls)) == ("dead", Counter(), 1)
    assert "from_step='approve ask o: credit c'" in job.error
    await job.retry(from_step="approve ask o: credit c")
    await work(async_store, reply, job)
    assert (await job.result(0), effects) == ("Done.", Counter(credit=1))


async def test_an_agent_that_is_a_tool_with_its_own_config_is_one_step_without_approvals(async_store):
    def build(effects, inner=None):
        inner = inner or Script([("mail", "{}", "1")], ["Sent."])
        outer = Script([("ask", '{"input": "?"}', "o")], ["Done."])
        tool = desk(effects, None).as_tool("ask", "", run_config=RunConfig(model=inner))
        return Agent("a", model=outer, tools=[tool]), inner, outer

    await assert_same_as_alone(async_store, build)
    job = await work(async_store, job_of(build(Counter(), desk_script())[0]))
    assert "an approval within 'ask'" in job.error


@pytest.mark.slow
async def test_a_replay_leaves_an_agent_that_is_a_tool_where_it_has_timed_out(async_store, monkeypatch):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.1)

    @function_tool
    async def hang() -> str:
        if not has_timed_out:
            await asyncio.Event().wait()
        return "late"

    effects, has_timed_out = Counter(), False
    inner = desk(effects, Script([("hang", "{}", "h")], [("mail", "{}", "m")], ["Sent."]))
    inner.tools.append(hang)
    script = Script([("help", '{"input": "x"}', "c1")], [("credit", '{"cents": 5}', "c2")], ["Done."])
    agent, tool = desk(effects, script), inner.as_tool("help", "Helps.")
    tool.timeout_seconds = 0.1
    agent.tools.append(tool)
    job = await work(async_store, reply := job_of(agent))
    has_timed_out, tool.timeout_seconds = True, 30  # the replay has time to go on
    await job.send(job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    assert (await job.result(0), effects) == ("Done.", Counter(credit=1))
    assert "timed out" in script.told[0]


async def test_a_guardrail_runs_in_each_replay_and_its_tripwire_fails_the_job(async_store):
    verdicts = [False, True]
    guardrail = agents.input_guardrail(run_in_parallel=False)(
        lambda ctx, agent, input: agents.GuardrailFunctionOutput(None, verdicts.pop(0))
    )
    effects = Counter()
    reply = job_of(desk(effects, desk_script(), input_guardrails=[guardrail]))
    job = await async_store.queue(reply).add("go")
    await JobDriver().run_async(async_store, reply, skip=0)
    await job.send("approve credit c2", True)
    await work(async_store, reply, job)
    assert ("tripwire" in job.error, effects) == (True, Counter(mail=1))


@pytest.mark.parametrize(
    ("fields", "options", "named"),
    [
        ({"tools": [agents.ShellTool(executor=print)]}, {}, "the ShellTool 'shell'"),
        ({"handoffs": [handoff(Agent("b", tools=[agents.ApplyPatchTool(None)]))]}, {}, "the ApplyPatchTool"),
        ({"handoffs": [agents.Handoff("route", "", {}, print, "b")]}, {}, "the handoff 'route'"),
        ({}, {"session": object()}, "takes no session"),
        ({}, {"conversation_id": "c"}, "takes no conversation_id"),
        ({}, {"run_config": RunConfig(input_queue=agents.RunInputQueue())}, "takes no input_queue"),
        ({}, {"run_config": {"input_queue": agents.RunInputQueue()}}, "takes no input_queue"),
        ({"tools": [agents.lazy(lambda: agents.ShellTool(executor=print))]}, {}, "the ShellTool 'shell'"),
        ({"handoffs": [agents.Handoff("to", "", {}, print, "b", target_agents=[Agent("b")])]}, {}, "'to'"),
        ({}, {"previous_response_id": "r"}, "no other history"),
    ],
)
async def test_what_can_not_be_durable_is_refused_before_any_effect(async_store, fields, options, named):
    script = Script()
    job = await work(async_store, job_of(Agent("a", model=script, **fields), chat=True, **options))
    assert named in job.error
    assert (script.calls, await async_store.conversation("chat").length()) == ((), 0)


# ---- lazy fields and skills


@pytest.mark.parametrize("role", ["first", "target", "target of handoff()", "tool"])
async def test_the_lazy_tools_of_an_agent_are_steps(async_store, role):
    effects, script = Counter(), desk_script()
    tools = desk(effects, None).tools
    agent = Agent("desk", model=script, tools=[agents.lazy(lambda: tools)])
    if role == "tool":
        outer = Script([("ask", '{"input": "?"}', "o")], ["Done."])
        agent = Agent("a", model=outer, tools=[agent.as_tool("ask", "")])
    elif role != "first":
        target = agent if role == "target" else handoff(agent)
        agent = Agent("a", model=Script([("transfer_to_desk", "{}", "h")]), handoffs=[target])
    job = await work(async_store, reply := job_of(agent))
    assert job.error is None
    await job.send(job.waiting_for[0].topic, True)
    await work(async_store, reply, job)
    assert (await job.result(0), effects) == ("Done.", Counter(mail=1, credit=1))
    assert script.told[-2:] == ["sent", "credited 5"]


async def test_an_agent_with_lazy_instructions_can_be_cloned_after_a_run(async_store):
    script = Script(["Hi."])
    agent = Agent("a", model=script, instructions=agents.lazy(lambda: "Be kind."))
    await work(async_store, job_of(agent))
    assert (script.last_call.system_instructions, agent.clone(name="b").name) == ("Be kind.", "b")


@pytest.mark.parametrize("needs_approval", [False, True])
async def test_a_skill_stays_selected_in_a_replay_and_its_script_runs_once(
    async_store, tmp_path, needs_approval
):
    folder = tmp_path / "refunds"
    (folder / "scripts").mkdir(parents=True)
    (folder / "SKILL.md").write_text("---\nname: refunds\ndescription: How to refund.\n---\nAsk first.")
    (folder / "references").mkdir()
    (folder / "references/limits.txt").write_text("Up to 5 cents.")
    (folder / "scripts/pay.py").write_text("")

    async def run(*given):
        effects["script"] += 1
        return "paid"

    def use(tool, **arguments):
        return [(tool, json.dumps({"skill_name": "refunds"} | arguments), tool)]

    effects = Counter()
    script = Script(
        use("read_skill"),
        BusyError(),
        use("read_skill_resource", path="references/limits.txt"),
        use("run_skill_script", path="scripts/pay.py", args=[]),
        ["Done."],
    )
    runtime = ScriptRuntime(runner=run, runtime_id="a", extensions=[".py"], needs_approval=needs_approval)
    skills = [agents.lazy(lambda: agents.Skill.from_directory(folder))]
    config = {"allow_scripts": ["refunds"], "script_runtime": runtime}
    agent = Agent("a", model=script, skills=skills, skill_config=config)
    job = await work(async_store, reply := job_of(agent))
    assert [each.kind for each in job.waiting_for] == ["sleep"]
    await JobDriver(replay=True).run_async(async_store, reply, skip=7200)
    if needs_approval:
        await job.send("approve run_skill_script run_skill_script", True)
        await work(async_store, reply, job)
    assert (await job.result(0), effects) == ("Done.", Counter(script=1))
    assert ("Up to 5 cents." in script.told[1], script.told[2]) == (True, "paid")
    # Jobs that wait have stored these steps, and would be held without them.
    steps = {each.name.split()[0] for each in await job.timeline() if each.kind == "step"}
    assert {"read_skill", "read_skill_resource", "run_skill_script"} <= steps


# ---- with a chat


@pytest.mark.slow
async def test_a_chat_gives_later_turns_the_sdk_s_items_and_what_people_have_written(async_store):
    turns = [("mail", "{}", "1")], ["Sent."], ["Bye."]
    agent = desk(Counter(), alone := Script(*turns))
    items = (await Runner.run(agent, "go")).to_input_list()
    human = {"role": "assistant", "content": "Ada here."}
    await Runner.run(agent, [*items, human, {"role": "user", "content": "go"}])
    script, chat = Script(*turns), async_store.conversation("chat")
    await work(async_store, reply := job_of(desk(Counter(), script), chat=True))
    await chat.append(human, by="ada")
    await work(async_store, reply)
    assert script.requests == alone.requests
    said = [each.content["content"] for each in await chat.messages()]
    assert said == ["go", "Sent.", "Ada here.", "go", "Bye."]


async def test_the_draft_survives_an_approval(async_store):
    await work(async_store, job_of(desk(Counter(), desk_script()), chat=True))
    drafts = await async_store.conversation("chat").unfinished()
    assert [(each.text, each.is_cut_off) for each in drafts] == [("Let me look.", False)]


# ---- random dialogues


@pytest.mark.slow
async def test_random_dialogues_with_kills_and_deploys(async_store):
    figures, problems = await play(async_store, "openai_agents", range(4), 0)
    assert (problems, figures["kills"] > 0) == ([], True)
