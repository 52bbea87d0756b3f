"""`run_agent` beside `agent.run`: methods under `@durable_operation`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import Any
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    ModelRetry,
    RunContext,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    Capability,
    durable_operation,
)
from pydantic_ai.models import ModelRequestContext

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import call
from tests.integrations.pydantic_ai.comparison import APIS, WORK, Changing, Invoice, check, payer, with_work

FEATURES = Features()
feature = FEATURES.add


@dataclass(kw_only=True)
class Billing(AbstractCapability):
    effects: list
    id: str = "billing"

    async def after_model_request(self, ctx, *, request_context, response):
        assert await self.bill(ctx, 25) == Invoice(cents=25)
        return response

    @durable_operation("bill")
    async def bill(self, ctx: RunContext, cents: int) -> Invoice:
        self.effects.append(cents)
        ctx.usage.input_tokens += 1
        return Invoice(cents=cents)


@feature([call("pay", cents=1)])
def durable_operations(model, effects):
    return Agent(
        model, tools=[payer(effects, requires_approval=True)], capabilities=[Billing(effects=effects)]
    )


@dataclass(kw_only=True)
class Redacting(AbstractCapability):
    effects: list
    id: str = "redacting"

    @durable_operation("redact")
    async def before_model_request(self, ctx: RunContext, request_context: ModelRequestContext):
        self.effects.append("redact")
        return request_context


@feature(differs="effects", listed="@durable_operation")
def durable_operation_on_a_request(model, effects):
    return Agent(model, capabilities=[Redacting(effects=effects)])


@dataclass(kw_only=True)
class Looking(AbstractCapability):
    """Its operation returns a value that JSON would refuse or change."""

    value: object
    id: str = "looking"

    async def after_model_request(self, ctx, *, request_context, response):
        assert repr(await self.look(ctx)) == repr(self.value)
        return response

    @durable_operation("look")
    async def look(self, ctx: RunContext) -> Any:
        ctx.usage.input_tokens += 1
        return self.value


@feature([call("pay", cents=1)])
def durable_operation_with_an_object(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value=object())])


@feature([call("pay", cents=1)])
def durable_operation_with_bytes(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value=(1, b"x"))])


@feature([call("pay", cents=1)])
def durable_operation_with_an_enum_that_equals_its_number(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value={"a": [HTTPStatus.OK]})])


class LookingAtTheClock(Looking):
    @durable_operation("look")
    async def look(self, ctx: RunContext) -> datetime:
        return self.value


@feature([call("pay", cents=1)])
def durable_operation_with_a_time_zone(model, effects):
    looking = LookingAtTheClock(value=datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Paris")))
    return Agent(model, tools=[payer(effects)], capabilities=[looking])


@feature([call("pay", cents=1)])
def durable_operation_with_nan(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value=float("nan"))])


@feature(WORK, [call("pay", cents=1)])
def durable_operation_that_loads_a_capability(model, effects):
    bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
    changing = Changing(change=lambda ctx: ctx.load_capability("bank"))
    return with_work(model, lambda ctx: None, capabilities=[bank, changing])


class ChangingAndFailing(Changing):
    async def after_model_request(self, ctx, *, request_context, response):
        if ctx.run_step == 1:
            with suppress(LookupError):
                await self.apply_change(ctx)
        return response


def loading_and_raising(error, model, effects):
    def change(ctx):
        ctx.load_capability("bank")
        raise error

    bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
    return with_work(model, lambda ctx: None, capabilities=[bank, ChangingAndFailing(change=change)])


@feature(["Hello."], [call("pay", cents=1)])
def durable_operation_that_loads_a_capability_and_asks_for_a_retry(model, effects):
    return loading_and_raising(ModelRetry("Pay first."), model, effects)


@feature(WORK, [call("pay", cents=1)])
def durable_operation_that_loads_a_capability_and_fails(model, effects):
    return loading_and_raising(LookupError("gone"), model, effects)


@pytest.mark.gate
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)
