"""A random dialogue, and the model and the tools that play it. It knows no framework."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter, defaultdict
from contextvars import ContextVar
from itertools import count
from typing import NamedTuple

from pydantic import BaseModel

import raftstate
from raftstate.models.base.steps.running import open_steps

TOOLS = "look", "slow", "refuse", "pay"
"""`refuse` tells the model of an error, and `pay` needs an approval."""
is_dead = ContextVar("is_dead", default=lambda: False)
"""Whether the current worker was killed. What it does afterwards doesn't count."""


class Verdict(BaseModel):
    text: str


class Found(BaseModel):
    number: int
    tags: list[str]


class Call(NamedTuple):
    tool: str
    id: str
    number: int

    @property
    def arguments(self):
        return json.dumps({"number": self.number})


class Turn(NamedTuple):
    text: str
    calls: tuple[Call, ...] = ()


class Form(NamedTuple):
    """What a deploy may change."""

    stream: bool = False
    is_regrouped: bool = False
    has_handler: bool = False
    instructions: str = "Help."

    @classmethod
    def draw(cls, rng):
        return cls(*(rng.random() < 0.5 for _ in range(3)), f"Help, version {rng.randrange(9)}.")


class BusyError(Exception):
    status_code, retry_after = 503, 0


class World:
    """`turns`: the model's answers to each prompt."""

    def __init__(self, seed):
        rng, numbers = random.Random(seed), count(1)
        self.is_structured, reuses_ids = rng.random() < 0.3, rng.random() < 0.3
        self.turns = {}
        for prompt in ("first", "second")[: rng.randint(1, 2)]:
            turns = self.turns[prompt] = []
            for _ in range(rng.randint(0, 3)):
                drawn = [next(numbers) for _ in range(rng.randint(1, 3))]
                calls = (
                    Call(rng.choice(TOOLS), f"c{at if reuses_ids else n}", n) for at, n in enumerate(drawn)
                )
                turns.append(Turn(rng.choice(("", "Let me look.", "Größe 😀 ")), tuple(calls)))
            turns.append(Turn(f"The {prompt} answer."))
        self._busy = {(each, at) for each, turns in self.turns.items() for at in range(len(turns))}
        self._busy = {each for each in sorted(self._busy) if rng.random() < 0.15}
        self.requests = {}
        """What the model has got from the framework alone."""
        self.is_alone = True
        self.stored = set()
        self.problems = []
        self.effects = Counter()
        self._steps = defaultdict(set)

    @staticmethod
    def approves(number):
        return number % 3 != 0

    def _note(self, effect):
        """Count an effect, and check that no earlier run has stored its result."""
        if is_dead.get()():
            return
        self.effects[effect] += 1
        if not self.is_alone:
            if self._steps[effect] & self.stored:
                self.problems.append(f"{effect} has run again, although its result was stored")
            running, name = open_steps.get()[-1]
            self._steps[effect].add((running.identity[1:], name))

    def answer(self, prompt, number, request):
        """Return the model's answer. `request`: plain data without the instructions."""
        if not self.is_alone and (prompt, number) in self._busy:
            self._busy.remove((prompt, number))
            raise BusyError
        self._note((prompt, number))
        if self.requests.setdefault((prompt, number), request) != request and not is_dead.get()():
            self.problems.append(
                f"request {number} of {prompt}: {request} != {self.requests[prompt, number]}"
            )
        return self.turns[prompt][number]

    async def tool(self, name, number):
        self._note((name, number))
        if open_steps.get():  # in a job, each call is a payment, and no unchanged dialogue may be held
            raftstate.idempotency_key()
        await asyncio.sleep(0.01 if name == "slow" else 0)
        return Found(number=number, tags=["ä"]) if name == "look" else f"{name} {number}"
