"""Pydantic AI's agents in workflows. `make test-all PART=integrations` runs its own suite, too."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterable, AsyncIterator, Callable
from typing import Any

import pytest

import raftstate
from raftstate.errors import DeadlineError, FailedPreconditionError, InvalidArgumentError

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")

from pydantic_ai import (
    Agent,
    BinaryContent,
    ImageUrl,
    ModelRequest,
    ModelResponse,
    TextPart,
    Tool,
    ToolCallPart,
    UserPromptPart,
)
from pydantic_ai.capabilities import AbstractCapability, ModelFallback, RetryOnModelErrors
from pydantic_ai.exceptions import ModelAPIError, UserError
from pydantic_ai.messages import FunctionToolResultEvent, ModelMessagesTypeAdapter
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.test import TestModel

from raftstate.integrations.pydantic_ai import RaftDurability, durable


async def test_the_next_worker_repeats_no_request_and_no_tool_call(
    async_store: raftstate.AsyncClient,
) -> None:
    done: list[str] = []
    dies = True

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        done.append(f"request {len(messages)}")
        if len(messages) == 1:
            return ModelResponse(parts=[ToolCallPart("look", {}), ToolCallPart("look", {})])
        if dies:
            raise RuntimeError("the worker dies")
        return ModelResponse(parts=[TextPart("found")])

    def look() -> str:
        done.append("look")
        return f"looked {len(done)}"

    agent = Agent(FunctionModel(answer), name="finder", tools=[look], capabilities=[RaftDurability()])

    async def work() -> str:
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                return (await agent.run("find it")).output

    with pytest.raises(RuntimeError, match="the worker dies"):
        await work()
    assert done == ["request 1", "look", "look", "request 3"]
    dies = False
    assert await work() == "found"
    assert await work() == "found"
    assert done == ["request 1", "look", "look", "request 3", "request 3"]
    assert (await agent.run("find it")).output == "found"
    assert done[5:] == ["request 1", "look", "look", "request 3"]


async def test_a_request_that_fails_is_made_again_if_the_run_has_retries(
    async_store: raftstate.AsyncClient,
) -> None:
    failures = ["busy", "busy"]

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        if failures:
            raise RuntimeError(failures.pop())
        return ModelResponse(parts=[TextPart("found")])

    agent = Agent(FunctionModel(answer), name="finder", capabilities=[RaftDurability()])
    async with async_store.workflow("w").claim() as run:
        with durable(run.with_options(retries=2, wait=0)):
            assert (await agent.run("find it")).output == "found"
        assert len(await run.steps()) == 1


async def test_a_request_that_can_only_fail_again_is_not_repeated(async_store: raftstate.AsyncClient) -> None:
    asked: list[Any] = []

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        asked.append(messages)
        raise UserError("there is no such setting")

    agent = Agent(FunctionModel(answer), name="finder", capabilities=[RaftDurability()])
    async with async_store.workflow("w").claim() as run:
        with durable(run.with_options(retries=2, wait=0)), pytest.raises(UserError, match="no such setting"):
            await agent.run("find it")
    assert len(asked) == 1


async def test_runs_at_once_get_their_own_results_back(async_store: raftstate.AsyncClient) -> None:
    second_is_done = asyncio.Event()

    async def answer(messages: list[Any], info: Any) -> ModelResponse:
        prompt = messages[0].parts[0].content
        if len(messages) > 1:
            second_is_done.set()
            return ModelResponse(parts=[TextPart(prompt)])
        if prompt == "first":  # so the second one makes its second request before the first one does
            await second_is_done.wait()
        return ModelResponse(parts=[ToolCallPart("look", {})])

    def look() -> str:
        return "looked"

    agent = Agent(FunctionModel(answer), name="finder", tools=[look], capabilities=[RaftDurability()])
    for _ in range(2):
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                results = await asyncio.gather(*(agent.run(prompt) for prompt in ("first", "second")))
        assert [result.output for result in results] == ["first", "second"]


@pytest.mark.parametrize(
    "goes_on", [RetryOnModelErrors(retry_on=(ModelAPIError,), initial_delay=0), ModelFallback("other")]
)
async def test_a_request_that_another_attempt_has_answered_is_not_made_again(
    async_store: raftstate.AsyncClient, goes_on: AbstractCapability[Any]
) -> None:
    done: list[str] = []
    fails = True

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        nonlocal fails
        done.append(f"request {len(messages)}")
        if fails:
            fails = False
            raise ModelAPIError("model", "busy")
        return ModelResponse(parts=[ToolCallPart("pay", {}) if len(messages) == 1 else TextPart("paid")])

    def pay() -> str:
        done.append("pay")
        return "ok"

    agent = Agent(
        FunctionModel(answer),
        name="clerk",
        tools=[pay],
        capabilities=[goes_on, RaftDurability(models={"other": FunctionModel(answer)})],
    )
    for _ in range(2):
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                assert (await agent.run("pay")).output == "paid"
        assert done == ["request 1", "request 1", "pay", "request 3"]


@pytest.mark.parametrize("durable_tool", [None, False])
async def test_agents_that_tools_run_get_their_own_results_back(
    async_store: raftstate.AsyncClient, durable_tool: bool | None
) -> None:
    """`durable_tool`: with False, the tool is no step itself, and what the agent in it does is."""
    dies = True
    order = ["a", "b"]
    is_next = {"a": asyncio.Event(), "b": asyncio.Event()}

    def delegate(messages: list[Any], info: Any) -> ModelResponse:
        if len(messages) == 1:
            return ModelResponse(parts=[ToolCallPart("ask", {"about": about}) for about in "ab"])
        return ModelResponse(parts=[TextPart(" ".join(part.content for part in messages[2].parts))])

    def help(messages: list[Any], info: Any) -> ModelResponse:
        about = messages[0].parts[0].content
        if dies and about == order[1]:
            raise RuntimeError("the worker dies")
        return ModelResponse(parts=[TextPart(about)])

    helper = Agent(FunctionModel(help), name="helper", capabilities=[RaftDurability()])

    async def ask(about: str) -> str:
        if about == order[1]:
            await is_next[about].wait()
        answer = (await helper.run(about)).output
        is_next[order[1]].set()
        return answer

    boss = Agent(
        FunctionModel(delegate),
        name="boss",
        tools=[Tool(ask, durable=durable_tool)],
        capabilities=[RaftDurability()],
    )

    async def work() -> str:
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                return (await boss.run("ask both")).output

    with pytest.raises(RuntimeError, match="the worker dies"):
        await work()
    dies = False
    order.reverse()
    assert await work() == "a b"


async def test_an_agent_in_a_step_is_stored_with_it(async_store: raftstate.AsyncClient) -> None:
    def answer(messages: list[Any], info: Any) -> ModelResponse:
        return ModelResponse(parts=[TextPart(messages[0].parts[0].content)])

    agent = Agent(FunctionModel(answer), name="echo", capabilities=[RaftDurability()])

    async def ask(prompt: str) -> str:
        return (await agent.run(prompt)).output

    for prompts in ("a", "ab"):
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                assert [await run.step(prompt, ask, prompt) for prompt in prompts] == [*prompts]
                assert await ask("c") == "c"
            assert {step.name for step in await run.steps()} == {*prompts, "echo__model.request"}


@pytest.mark.parametrize("begins_with_step", [True, False])
async def test_tasks_get_their_own_results_back_if_they_come_to_their_next_run_in_another_order(
    async_store: raftstate.AsyncClient, begins_with_step: bool
) -> None:
    def answer(messages: list[Any], info: Any) -> ModelResponse:
        return ModelResponse(parts=[TextPart(messages[0].parts[0].content)])

    agent = Agent(FunctionModel(answer), name="echo", capabilities=[RaftDurability()])
    for second in "ba":
        is_first_done = asyncio.Event()

        async def work(run: Any, name: str, second: str = second, done: Any = is_first_done) -> str:
            with durable(run):
                if begins_with_step:
                    await run.step(f"fetch {name}", str, name)
                else:
                    await agent.run(name)
                if name == second:
                    await done.wait()
                output = (await agent.run(f"{name} again")).output
                done.set()
                return output

        async with async_store.workflow("w").claim() as run:
            assert await asyncio.gather(work(run, "a"), work(run, "b")) == ["a again", "b again"]


async def test_a_workflow_that_a_tool_began_can_be_continued_elsewhere(
    async_store: raftstate.AsyncClient,
) -> None:
    asked: list[str] = []

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        asked.append(messages[0].parts[0].content)
        is_first = asked[-1] == "outer" and len(messages) == 1
        return ModelResponse(parts=[ToolCallPart("work", {}) if is_first else TextPart("done")])

    async def work() -> str:
        async with async_store.workflow("inner").claim() as run:
            with durable(run):
                return (await agent.run("inner")).output

    agent = Agent(FunctionModel(answer), name="echo", tools=[Tool(work)], capabilities=[RaftDurability()])
    async with async_store.workflow("outer").claim() as run:
        with durable(run):
            await agent.run("outer")
    assert await work() == "done"
    assert asked == ["outer", "inner", "outer"]


async def test_each_event_of_tools_that_end_in_another_order_is_handled_once(
    async_store: raftstate.AsyncClient,
) -> None:
    handled: list[str] = []
    is_handled = asyncio.Event()

    async def answer(messages: list[Any], info: Any) -> AsyncIterator[Any]:
        if len(messages) > 1:
            yield "done"
        else:
            yield {at: DeltaToolCall("look", json.dumps({"at": at}), tool_call_id=str(at)) for at in (0, 1)}

    async def look(at: int) -> None:
        if at == 0:
            await is_handled.wait()

    async def handle(context: Any, events: AsyncIterable[Any]) -> None:
        async for event in events:
            if isinstance(event, FunctionToolResultEvent):
                if handled == ["1"]:
                    handled.append("dies")
                    raise RuntimeError("the worker dies")
                handled.append(event.tool_call_id)
                is_handled.set()

    durability = RaftDurability(event_stream_handler=handle)
    agent = Agent(
        FunctionModel(stream_function=answer), name="finder", tools=[look], capabilities=[durability]
    )

    async def work() -> str:
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                return (await agent.run("find it")).output

    with pytest.raises(RuntimeError, match="the worker dies"):
        await work()
    assert await work() == "done"
    assert handled == ["1", "dies", "0"]


async def test_runs_with_ids_get_their_own_results_back_in_any_order(
    async_store: raftstate.AsyncClient,
) -> None:
    def answer(messages: list[Any], info: Any) -> ModelResponse:
        return ModelResponse(parts=[TextPart(messages[0].parts[0].content)])

    agent = Agent(FunctionModel(answer), name="echo", capabilities=[RaftDurability()])
    for prompts in ("ab", "ba"):
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                for prompt in prompts:
                    assert (await agent.run(prompt, run_id=prompt)).output == prompt


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("Where is my order?", "Cancel my order!"),
        (
            ["What is this?", BinaryContent(b"1", media_type="image/png")],
            [BinaryContent(b"2", media_type="image/png")],
        ),
        ([ImageUrl("https://example.com/1.png?signed=1")], [ImageUrl("https://example.com/2.png?signed=1")]),
    ],
)
async def test_a_workflow_refuses_another_prompt_than_it_has_answered(
    async_store: raftstate.AsyncClient, first: Any, second: Any
) -> None:
    asked: list[Any] = []

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        asked.append(messages[-1].parts[-1].content)
        return ModelResponse(parts=[TextPart(f"answer {len(asked)}")])

    retries = RetryOnModelErrors(retry_on=(Exception,), initial_delay=0)
    agent = Agent(FunctionModel(answer), name="helper", capabilities=[retries, RaftDurability()])

    async def ask(prompt: Any, compare_prompts: bool = True, **options: Any) -> str:
        async with async_store.workflow("ann").claim() as run:
            with durable(run, compare_prompts=compare_prompts):
                return (await agent.run(prompt, **options)).output

    assert await ask(first) == await ask(first) == "answer 1"
    history = [ModelRequest(parts=[UserPromptPart(second)])]
    for prompt, options in ((second, {}), (None, {"message_history": history})):
        with pytest.raises(FailedPreconditionError, match=r"workflow 'ann' .* another prompt.* run_id"):
            await ask(prompt, **options)
    assert len(asked) == 1
    assert await ask(second, compare_prompts=False) == "answer 1"
    assert await ask(second, run_id="second") == "answer 2"


async def test_an_answer_that_was_stored_without_its_prompt_is_used(
    async_store: raftstate.AsyncClient,
) -> None:
    [stored] = ModelMessagesTypeAdapter.dump_python([ModelResponse(parts=[TextPart("kept")])], mode="json")
    agent = Agent(TestModel(), name="helper", capabilities=[RaftDurability()])
    async with async_store.workflow("w").claim() as run:
        await run.step("helper__model.request", lambda: stored)
    async with async_store.workflow("w").claim() as run:
        with durable(run):
            assert (await agent.run("hello")).output == "kept"


async def test_a_prompt_may_have_addresses_that_are_signed_anew(async_store: raftstate.AsyncClient) -> None:
    agent = Agent(TestModel(custom_output_text="a cat"), name="helper", capabilities=[RaftDurability()])
    for signature in "ab":
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                result = await agent.run([ImageUrl(f"https://example.com/cat.png?signature={signature}")])
        assert result.output == "a cat"


async def test_durable_can_be_entered_again_in_a_claim(async_store: raftstate.AsyncClient) -> None:
    asked: list[str] = []

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        asked.append(messages[0].parts[0].content)
        return ModelResponse(parts=[TextPart(asked[-1])])

    agent = Agent(FunctionModel(answer), name="finder", capabilities=[RaftDurability()])
    for _ in range(2):
        async with async_store.workflow("w").claim() as run:
            for options, prompt in ((run, "a"), (run.with_options(retries=1), "b")):
                with durable(options):
                    assert (await agent.run(prompt)).output == prompt
    assert asked == ["a", "b"]


async def test_of_two_workers_one_waits_and_then_repeats_nothing(async_store: raftstate.AsyncClient) -> None:
    done: list[str] = []
    is_asked = asyncio.Event()

    async def answer(messages: list[Any], info: Any) -> ModelResponse:
        done.append("request")
        is_asked.set()
        if len(messages) == 1:
            return ModelResponse(parts=[ToolCallPart("pay", {})])
        return ModelResponse(parts=[TextPart("paid")])

    async def pay() -> str:
        done.append("pay")
        return "ok"

    agent = Agent(FunctionModel(answer), name="clerk", tools=[pay], capabilities=[RaftDurability()])

    async def work() -> str:
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                return (await agent.run("pay")).output

    first = asyncio.create_task(work())
    await is_asked.wait()
    with pytest.raises(DeadlineError, match="workflow 'w'"):
        async with async_store.workflow("w").claim(timeout=0):
            pass
    assert await asyncio.gather(first, work(), work()) == ["paid"] * 3
    assert done == ["request", "pay", "request"]


async def test_a_worker_that_was_cancelled_is_followed_by_one_that_repeats_only_its_last_step(
    async_store: raftstate.AsyncClient,
) -> None:
    done: list[str] = []
    hangs = asyncio.Event()

    async def answer(messages: list[Any], info: Any) -> ModelResponse:
        done.append("request")
        if len(messages) == 1:
            return ModelResponse(parts=[ToolCallPart("pay", {})])
        if not hangs.is_set():
            hangs.set()
            await asyncio.Event().wait()
        return ModelResponse(parts=[TextPart("paid")])

    def pay() -> str:
        done.append("pay")
        return "ok"

    agent = Agent(FunctionModel(answer), name="clerk", tools=[pay], capabilities=[RaftDurability()])

    async def work() -> str:
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                return (await agent.run("pay")).output

    first = asyncio.create_task(work())
    await hangs.wait()
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    assert await work() == "paid"
    assert done == ["request", "pay", "request", "request"]


async def test_durable_says_what_it_takes(
    async_store: raftstate.AsyncClient, sync_store: raftstate.Client
) -> None:
    said = r"async with store\.workflow\(name\)\.claim"
    with sync_store.workflow("w").claim() as run:
        for wrong in (run, async_store.workflow("w")):
            with pytest.raises(InvalidArgumentError, match=said), durable(wrong):  # type: ignore[arg-type]
                pass


async def test_an_answer_is_stored_although_the_nodes_were_silent(
    async_store: raftstate.AsyncClient, silence: Callable[[], None]
) -> None:
    asked: list[Any] = []

    def answer(messages: list[Any], info: Any) -> ModelResponse:
        asked.append(messages)
        silence()
        return ModelResponse(parts=[TextPart("found")])

    agent = Agent(FunctionModel(answer), name="finder", capabilities=[RaftDurability()])
    async with async_store.workflow("w").claim() as run:
        with durable(run):
            assert (await agent.run("find it")).output == "found"
        assert [step.name for step in await run.with_options().steps(timeout=60)] == ["finder__model.request"]
    assert len(asked) == 1


async def test_a_tool_that_fails_lets_its_sibling_finish(async_store: raftstate.AsyncClient) -> None:
    done: list[str] = []
    has_begun = asyncio.Event()

    async def charge() -> None:
        done.append("charge")
        has_begun.set()
        await asyncio.sleep(0.2)

    async def mail() -> None:
        await has_begun.wait()
        done.append("mail")
        if done.count("mail") == 1:
            raise ConnectionError

    async def work() -> None:
        async with async_store.workflow("siblings").claim() as run:
            with durable(run):
                await agent.run("Buy it.")

    agent = Agent(TestModel(), name="shop", tools=[charge, mail], capabilities=[RaftDurability()])
    with pytest.raises(ConnectionError):
        await work()
    await work()
    assert done == ["charge", "mail", "mail"]
