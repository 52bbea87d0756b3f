"""The application's types, and stand-ins for a model and a search engine."""

import asyncio
import os
from collections.abc import AsyncIterator

from pydantic import BaseModel, Field

PACE_S = float(os.environ.get("PACE", "0.25"))
"""How long the model takes for a token. A person needs some seconds to kill the worker."""


class Request(BaseModel):
    """What a user wants to know."""

    user: str
    topic: str = Field(min_length=3)


class Hit(BaseModel):
    """A result of a search."""

    title: str
    score: float


class Approval(BaseModel):
    """A person's answer."""

    ok: bool
    note: str = ""


class Report(BaseModel):
    """The result of a run."""

    text: str
    approved: bool


_broken_off: set[str] = set()


async def model(prompt: str) -> AsyncIterator[str]:
    """Yield 30 tokens. The first answer to a prompt with "flaky" breaks off."""
    print(f"model: {prompt}", flush=True)
    for number in range(30):
        if number == 10 and "flaky" in prompt and prompt not in _broken_off:
            _broken_off.add(prompt)
            raise ConnectionError("the model is overloaded")
        await asyncio.sleep(PACE_S)
        yield f"w{number} "


def queries(topic: str, plan: str) -> list[str]:
    return [f"{topic} {word}" for word in plan.split()[:5]]


async def search(query: str) -> Hit:
    print(f"search: {query}", flush=True)
    await asyncio.sleep(4 * PACE_S)
    return Hit(title=query, score=len(query))


async def digest(hits: list[Hit]) -> list[Hit]:
    return sorted(hits, key=lambda hit: hit.score)[:3]


def set_up_tracing() -> None:
    """Append the spans of requests, jobs and steps to the file that SPANS names. This needs OpenTelemetry's
    SDK.
    """
    if path := os.environ.get("SPANS"):
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

        file = open(path, "a")  # noqa: SIM115 - it lasts as long as the process
        exporter = ConsoleSpanExporter(out=file, formatter=lambda span: span.to_json(indent=None) + "\n")
        provider = TracerProvider()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        trace.set_tracer_provider(provider)
