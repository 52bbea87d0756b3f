"""`run_agent` beside `agent.run`: prompts and outputs."""

from __future__ import annotations

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    BinaryContent,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    StructuredDict,
    TextOutput,
)
from pydantic_ai.capabilities import RaiseContentFilterError, ReinjectSystemPrompt

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import Ending, call
from tests.integrations.pydantic_ai.comparison import APIS, Invoice, check, payer, raising

FEATURES = Features()
feature = FEATURES.add


@feature(["Hello."])
def instructions(model, effects):
    agent = Agent(model, instructions="Help.", system_prompt="Be kind.", model_settings={"max_tokens": 99})
    agent.instructions(lambda ctx: f"The user is {ctx.deps}.")
    agent.system_prompt(dynamic=True)(lambda ctx: f"They said {ctx.prompt}")
    return agent, {"deps": "Ann"}


@feature([call("final_result", cents="x")], [call("final_result", cents=5)], [call("final_result", cents=6)])
def output_tool(model, effects):
    return Agent(model, output_type=Invoice)


@feature(['{"cents": 5}'], ['{"cents": 6}'])
def native_output(model, effects):
    return Agent(model, output_type=NativeOutput(Invoice))


@feature(["nonsense"], ["more nonsense"], ['{"cents": 6}'])
def prompted_output(model, effects):
    return Agent(model, output_type=PromptedOutput(Invoice))


@feature(["Bad."], ["Good."])
def output_validator(model, effects):
    agent = Agent(model)
    agent.output_validator(lambda text: raising(ModelRetry("Again."))(None) if text == "Bad." else text)
    return agent


@feature(*[[call("final_result", cents=5)]] * 2, differs="effects", listed="output_type")
def output_function(model, effects):
    def book(cents: int) -> int:
        effects.append(cents)
        return cents

    return Agent(model, output_type=book)


@feature(["Bad."], ["Bad."], ["Good."])
def output_validator_that_gives_up(model, effects):
    return output_validator(model, effects)


@feature(["One two."])
def text_output(model, effects):
    def split(text: str) -> list[str]:
        return text.split()

    return Agent(model, output_type=TextOutput(split))


@feature([call("final_result", cents=5)], [call("final_result", cents=6)])
def output_with_a_json_schema(model, effects):
    schema = {"type": "object", "properties": {"cents": {"type": "integer"}}}
    return Agent(model, output_type=StructuredDict(schema))


@feature([call("pay", cents=1)], [])
def optional_output(model, effects):
    return Agent(model, tools=[payer(effects)], output_type=str | None)


@feature([call("final_result", cents=5), call("pay", cents=1)], [call("final_result", cents=6)])
def tool_call_beside_the_output(model, effects):
    return Agent(model, tools=[payer(effects)], output_type=Invoice, end_strategy="exhaustive")


@feature([call("pay", cents=1)])
def files_in_a_prompt(model, effects):
    files = [BinaryContent(b"\x89\xff", media_type="image/png")]
    return Agent(model, tools=[payer(effects)]), {"files": files}


@feature(["Hello."])
def agent_from_a_spec(model, effects):
    spec = {"instructions": "Help.", "model_settings": {"max_tokens": 99}}
    return Agent.from_spec(spec, model=model)


@feature(["Hello."])
def reinjected_system_prompt(model, effects):
    return Agent(model, system_prompt="Be kind.", capabilities=[ReinjectSystemPrompt(replace_existing=True)])


@feature(["Take both", Ending("length")])
def answer_that_reaches_the_token_limit(model, effects):
    return Agent(model)


@feature(["Take both", Ending("content_filter")])
def content_filter(model, effects):
    return Agent(model, capabilities=[RaiseContentFilterError()])


@pytest.mark.gate
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)
