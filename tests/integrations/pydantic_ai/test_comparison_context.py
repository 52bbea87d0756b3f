"""`run_agent` beside `agent.run`: each member of `RunContext`."""

from __future__ import annotations

import asyncio
import dataclasses
from dataclasses import dataclass

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    ApprovalRequired,
    FunctionToolset,
    ModelRequest,
    ModelRetry,
    RunCancelled,
    RunContext,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    Capability,
)
from pydantic_ai.messages import CustomEvent
from pydantic_ai.models.test import TestModel

from raftstate.integrations.pydantic_ai import run_agent
from raftstate.testing import JobDriver
from tests.integrations.dialogues.comparison import Features, job_for
from tests.integrations.dialogues.provider import call
from tests.integrations.pydantic_ai.comparison import APIS, WORK, Changing, check, payer, raising, with_work

FEATURES = Features()
feature = FEATURES.add


MEMBERS = {*dir(RunContext), *(each.name for each in dataclasses.fields(RunContext))}
READ = """active_capability_ids available_tool_names capability_active context_window_used deadline deps
discovered_tool_names in_durable_context instrumentation_version last_attempt loaded_capability_ids
max_retries metadata model_id model_settings output_tools partial_output prompt realtime realtime_session
retries retry run_step tool_call_id tool_name tools trace_include_content usage_limits user_id
validation_context""".split()  # noqa: SIM905
READ += MEMBERS & {
    "attributed_capability_id",
    "model_request_parameters",
    "run_error",
}  # if it has them
OBJECTS = "agent durability instrumentation root_capability tool_manager tracer workspace".split()  # noqa: SIM905
OLD_NAMES = "available_capability_ids capability_loaded"
"""The framework has deprecated them for two names in `READ`."""
METHODS = "capabilities is_tool_available messages model remaining_time tool_name_for_kind"


@feature(WORK, WORK, ["Done."], WORK, members=" ".join([*READ, *OBJECTS, OLD_NAMES, METHODS]))
def reading_the_context(model, effects):
    def read(ctx):
        values = {name: getattr(ctx, name) for name in READ}
        values["active_capability_ids"] = "extra" in values["active_capability_ids"]  # ours is there, too
        effects.append(values | {name: type(getattr(ctx, name)) for name in OBJECTS})
        effects.append([ctx.is_tool_available("work"), ctx.remaining_time(), "extra" in ctx.capabilities])
        effects.append([len(ctx.messages), ctx.model.model_name, ctx.tool_name_for_kind("tool-search")])

    agent = with_work(model, read, capabilities=[Capability(id="extra")], validation_context="checks")
    return agent, {"deps": "Ann", "metadata": {"a": 1}, "model_settings": {"max_tokens": 99}}


@feature(WORK, WORK, ["Done."], WORK, members="run_id conversation_id")
def ids(model, effects):
    seen = []

    def note(ctx):
        seen.extend((ctx.run_id, ctx.conversation_id))
        effects.append([seen.index(each) for each in seen])

    return with_work(model, note)


@feature(WORK, members="enqueue dequeue set_enqueue_priority pending_messages")
def enqueued_messages(model, effects):
    def enqueue(ctx):
        ctx.enqueue("Also this.")
        ctx.dequeue(ctx.enqueue("Not this."))
        ctx.set_enqueue_priority(ctx.enqueue("And later this."), "when_idle")
        return len(ctx.pending_messages)

    return with_work(model, enqueue)


@feature(WORK, WORK, differs="requests", listed="deps")
def changed_deps(model, effects):
    agent = with_work(model, lambda ctx: ctx.metadata.update(count=1), metadata=lambda ctx: {"count": 0})
    agent.instructions(lambda ctx: f"The count is {ctx.metadata['count']}.")
    return agent


@dataclass(kw_only=True)
class Progress(CustomEvent):
    pass


@feature(WORK, differs="outcomes", listed="ctx.emit")
def emitted_events(model, effects):
    class Counting(AbstractCapability):
        async def on_event(self, ctx, *, event):
            ctx.usage.output_tokens += isinstance(event, Progress)

    async def emit(ctx):
        await ctx.emit(Progress())

    return with_work(model, emit, capabilities=[Counting()])


@feature(WORK, members="cancel")
def cancel(model, effects):
    return with_work(model, lambda ctx: effects.append(ctx.cancel()))


@feature(WORK)
def cancel_that_ends_the_tool(model, effects):
    async def work(ctx):
        effects.append(ctx.cancel())
        try:
            await asyncio.sleep(60)
            effects.append("paid")
        finally:
            effects.append("cleanup")

    return with_work(model, work)


@feature(WORK)
def cancel_before_an_error(model, effects):
    return with_work(model, lambda ctx: effects.append(ctx.cancel()) or 1 / 0)


@feature(WORK)
def cancel_before_a_retry(model, effects):
    return with_work(model, lambda ctx: effects.append(ctx.cancel()) or raising(ModelRetry("Again."))(ctx))


async def fail_in_a_task_group(before):
    async def fail():
        before()
        raise LookupError

    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


@feature(WORK)
def cancel_in_a_task_group_that_fails(model, effects):
    return with_work(model, lambda ctx: fail_in_a_task_group(lambda: effects.append(ctx.cancel())))


@feature(WORK)
def cancel_after_a_task_group_has_failed(model, effects):
    async def work(ctx):
        try:
            await fail_in_a_task_group(int)
        except* LookupError:
            effects.append(ctx.cancel())
        await asyncio.Event().wait()

    return with_work(model, work)


@feature([call("bank_work")])
def cancel_from_a_thread_and_a_copy_of_the_context(model, effects):
    async def work(ctx: RunContext):
        effects.append("work")
        await asyncio.to_thread(ctx.cancel)
        await asyncio.Event().wait()

    return Agent(model, toolsets=[FunctionToolset([work]).prefixed("bank")])


@feature([*WORK, call("pay", cents=1)], differs="effects requests", listed="ctx.cancel")
def cancel_before_the_next_tool(model, effects):
    """Without a job, the payment is quicker than the cancel."""
    bank = FunctionToolset([payer(effects, sequential=True)])
    return with_work(model, lambda ctx: ctx.cancel(), toolsets=[bank])


@feature([call("pay", cents=1)])
def cancel_in_an_operation(model, effects):
    cancelling = Changing(change=lambda ctx: effects.append(ctx.cancel()))
    return Agent(model, tools=[payer(effects)], capabilities=[cancelling])


@feature(WORK, WORK)
def cancel_of_an_inner_run(model, effects):
    inner = with_work(model, lambda ctx: effects.append(ctx.cancel()))
    return with_work(model, lambda ctx: inner.run("Inner?"))


@feature(WORK, WORK, differs="requests outcomes", listed="ctx.dequeue")
def withdrawing_an_earlier_call_s_message(model, effects):
    ids = []

    def work(ctx):
        return ctx.dequeue(ids[0]) if ids else ids.append(ctx.enqueue("Later.", priority="when_idle"))

    return with_work(model, work)


@feature(WORK, differs="requests", listed="ctx.messages")
def changed_messages(model, effects):
    return with_work(model, lambda ctx: ctx.messages.insert(0, ModelRequest.user_text_prompt("Earlier.")))


@feature(WORK, differs="requests outcomes", listed="ctx.load_capability")
def loading_a_capability(model, effects):
    bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
    return with_work(model, lambda ctx: ctx.load_capability("bank"), capabilities=[bank])


if "unload_capability" in MEMBERS:
    LOAD = [call("load_capability", id="bank")]

    @feature(LOAD, WORK, differs="requests outcomes", listed="ctx.unload_capability")
    def unloading_a_capability(model, effects):
        bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
        return with_work(model, lambda ctx: ctx.unload_capability("bank"), capabilities=[bank])

    @feature(LOAD, WORK, [call("pay", cents=1)])
    def unloading_a_capability_in_an_operation(model, effects):
        bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
        changing = Changing(change=lambda ctx: ctx.unload_capability("bank"))
        return with_work(model, lambda ctx: None, capabilities=[bank, changing])


if "with_capability_state" in MEMBERS:

    @feature(WORK, members="with_capability_state")
    def asking_for_a_second_capability_state(model, effects):
        return with_work(model, lambda ctx: ctx.with_capability_state())


@feature(WORK, members="tool_call_approved tool_call_metadata")
def approval_from_within_a_tool(model, effects):
    def work(ctx):
        effects.append((ctx.tool_call_approved, ctx.tool_call_metadata))
        if not ctx.tool_call_approved:
            raise ApprovalRequired

    return with_work(model, work)


@feature(WORK, ["Inner."], members="usage")
def delegation(model, effects):
    async def ask(ctx):
        return (await Agent(model).run("Inner?", usage=ctx.usage)).output

    return with_work(model, ask)


@pytest.mark.gate
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)


@pytest.mark.gate
async def test_a_tool_that_a_sibling_s_cancel_has_ended_does_not_begin_again(async_store):
    has_begun, effects = asyncio.Event(), []

    async def hang():
        effects.append("hang")
        has_begun.set()
        await asyncio.Event().wait()

    async def work(ctx):
        await has_begun.wait()
        ctx.cancel()

    async def turn(job, prompt, chat):
        try:
            await run_agent(job, agent, prompt)
        except RunCancelled:
            effects.append("cancelled")
            await job.sleep("after the run", 60)

    agent, reply = with_work(TestModel(), work, toolsets=[FunctionToolset([hang])]), job_for(turn)
    await async_store.queue(reply).add("Go.")
    await JobDriver().run_async(async_store, reply)
    assert effects == ["hang", "cancelled", "cancelled"]


def test_each_member_of_the_context_is_compared_or_listed():
    FEATURES.check_members(MEMBERS)
