"""The definitions of typed jobs. They run programs as `function` does, with classes and with events."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from typing import Any, NamedTuple

import msgspec

import raftstate
from tests.system.effects.function import DAYS, RULES, JobData, Run, awaited, run_plainly, with_options
from tests.system.effects.programs import ASYNC_WAYS, Block, Child, Emit, Map, Part, Receive, Step

EMITTED = "emitted"
"""The kind of a program's own events. Their data are the name of the `Emit`."""


@dataclass
class Order:
    """A `JobData`, whose body is JSON."""

    file: str
    name: str
    body: bytes


@dataclass
class Receipt:
    """A step's result, a message, or a job's result. Plain data would have a str and a list."""

    amount: Decimal
    names: tuple[str, ...]


class NoDecimal:
    pass


def order_for(file: str, name: str, body: Block) -> Order:
    return Order(file, name, msgspec.json.encode(body))


def receipt_for(name: str) -> Receipt:
    return Receipt(Decimal("9.90"), (name,))


def topic_of(part: Receive) -> raftstate.Topic[Receipt]:
    return raftstate.Topic(part.name, Receipt)


def plain_function(job: raftstate.JobContext, order: Order) -> Receipt:
    run_plainly(_TypedRun(job, order, is_async=False))
    return receipt_for(order.name)


async def coroutine_function(job: raftstate.AsyncJobContext, order: Order) -> Receipt:
    await _TypedRun(job, order, is_async=True).whole()
    return receipt_for(order.name)


class Definitions(NamedTuple):
    first: raftstate.Definition
    child: raftstate.Definition
    item: raftstate.Definition


@cache
def definitions(way: str) -> Definitions:
    function = coroutine_function if way in ASYNC_WAYS else plain_function
    return Definitions(*(raftstate.job(name=f"{way} {of}", **RULES)(function) for of in Definitions._fields))


class _TypedRun(Run):
    def __init__(self, job: Any, order: Order, is_async: bool) -> None:
        data = JobData(order.file, order.name, msgspec.json.decode(order.body, type=Block))
        super().__init__(job, data, is_async)

    def _order(self, child: Child) -> Order:
        return order_for(self._data.file, child.name, child.body)

    async def _call(self, part: Part) -> object:
        job, known = self._job, definitions(self._job.queue.partition(" ")[0])
        match part:
            case Step(streams=True):
                function = self._async_stream if self._is_async else self._plain_stream
                return await awaited(with_options(job, part).stream(part.name, function, part))
            case Step():
                function = self._async_receipt if self._is_async else self._plain_receipt
                return await awaited(with_options(job, part).step(part.name, function, part))
            case Receive(timeout_s=None):
                return await awaited(job.receive(topic_of(part), timeout=DAYS, question=part.name))
            case Receive():
                return await awaited(job.receive(topic_of(part), timeout=part.timeout_s))
            case Emit():
                return await awaited(job.emit(EMITTED, part.name))
            case Child(is_called=True):
                return await awaited(job.call(part.name, known.child, self._order(part), timeout=DAYS))
            case Child():
                child = await awaited(job.start(part.name, known.child, self._order(part)))
                [result] = await awaited(job.join(f"join {part.name}", [child], timeout=DAYS))
                return result
            case Map():
                orders = [self._order(item) for item in part.items]
                return await awaited(job.map(part.name, known.item, orders, at_once=part.at_once))
        return await super()._call(part)

    # ---- within a step

    def _plain_receipt(self, step: Step) -> Receipt:
        return self._plain_step(step)

    async def _async_receipt(self, step: Step) -> Receipt:
        return await self._async_step(step)

    def _result_of(self, step: Step, number: str) -> object:
        return Receipt(NoDecimal() if step.kind == "unstorable" else Decimal(number), (step.name,))

    def _plain_stream(self, step: Step) -> Iterator[str]:
        self._begin(step)
        yield from (tokens := _tokens_of_attempt())
        time.sleep(step.takes_s)
        yield "."
        self._end_stream(step, tokens)

    async def _async_stream(self, step: Step) -> AsyncIterator[str]:
        self._begin(step)
        for token in (tokens := _tokens_of_attempt()):
            yield token
        await asyncio.sleep(step.takes_s)
        yield "."
        self._end_stream(step, tokens)

    def _end_stream(self, step: Step, tokens: list[str]) -> None:
        self._fail_as_planned(step)
        self._note("returned", step.name, "".join(tokens) + ".")


def _tokens_of_attempt() -> list[str]:
    return [f"{time.monotonic_ns()}," for _ in range(3)]
