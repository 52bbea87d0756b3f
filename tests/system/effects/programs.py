"""Random programs for jobs. Each part has a name that is unique in its program."""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection, Iterator
from typing import Literal

import msgspec

WAYS = {"threads": 4, "tasks": 8, "processes": 1, "async-processes": 2}
"""How a worker runs its jobs, and each way's share of the programs."""
ASYNC_WAYS = "tasks", "async-processes"
FEATURES = (
    *("gather", "group", "child", "log", "timeout", "cancel", "retry", "key"),
    *("flaky", "broken", "fatal", "unstorable", "parking"),
    *("plain", "typed", "stream", "emit", "map", "undo"),
)
"""What a run can leave out of its programs."""


class Part(msgspec.Struct, tag=True, omit_defaults=True, repr_omit_defaults=True):
    name: str


class Step(Part):
    """`kind`: a flaky step fails its first `fails` attempts, and a broken one all. A fatal one raises
    `NonRetryableError`. `parks`: the job frees its worker between the attempts. `streams`: it yields tokens.
    """

    kind: Literal["good", "flaky", "broken", "fatal", "unstorable"] = "good"
    takes_s: float = 0
    fails: int = 0
    retries: int = 0
    parks: bool = False
    keeps_errors: bool = False
    reads_key: bool = True
    streams: bool = False


class Sleep(Part):
    seconds: float


class Receive(Part):
    """`timeout_s`: no message is sent. None: one is sent, and the job waits days for it."""

    timeout_s: float | None = None


class Log(Part):
    pass


class Emit(Part):
    pass


class Child(Part):
    """Starts a child, and joins it. `is_called`: in one call."""

    body: Block
    is_called: bool = False


class Map(Part):
    items: list[Child]
    at_once: int | None = None


class Try(Part):
    """`catches`: the name of a class in `model.CLASSES`; None: there is no `except`."""

    body: Block
    catches: str | None = None
    handler: Block = []
    final: Block = []


class Parallel(Part):
    how: Literal["gather", "group"]
    branches: list[Block]


Block = list[Step | Sleep | Receive | Log | Emit | Child | Map | Try | Parallel]


class Program(msgspec.Struct):
    """A job's code, and what others do to the job. `is_retried`: by hand, once it is dead or cancelled."""

    way: str
    body: Block
    cancel: Literal["hard", "tidy"] | None = None
    is_retried: bool = False
    is_typed: bool = False


def blocks_in(part: Part) -> list[Block]:
    match part:
        case Child():
            return [part.body]
        case Map():
            return [part.items]
        case Try():
            return [part.body, part.handler, part.final]
        case Parallel():
            return part.branches
    return []


def parts_in(block: Block) -> Iterator[Part]:
    """Yield all parts of a block, also the nested ones and those of children."""
    for part in block:
        yield part
        for inner in blocks_in(part):
            yield from parts_in(inner)


def draw_program(seed: str, without: Collection[str] = ()) -> Program:
    """Return the same program for the same arguments."""
    draw = random.Random(seed)
    [way] = draw.choices(list(WAYS), list(WAYS.values()))
    left_out = {*without, *(() if way in ASYNC_WAYS else ("gather", "group"))}
    is_typed = draw.choice([kind for kind in ("plain", "typed") if kind not in without]) == "typed"
    if not is_typed:
        left_out |= {"typed", "stream", "emit", "map", "undo"}
    else:
        left_out.add("unstorable")  # that ends a typed job's try past all handlers, which the model lacks
    if {"flaky", "key"} & left_out:
        left_out.add("undo")
    body = _Drawing(draw, left_out).block(depth=draw.choice([1, 2, 2, 3]), size=4)
    cancel = None if "cancel" in without else draw.choice([None] * 10 + ["hard"] + ["tidy"] * (1 + is_typed))
    return Program(way, body, cancel, "retry" not in without and draw.random() < 0.4, is_typed)


class _Drawing:
    def __init__(self, draw: random.Random, without: set[str]) -> None:
        self._draw, self._without, self._numbers = draw, without, itertools.count(1)
        self._is_typed = "typed" not in without

    def _choose(self, weights: dict[str, int], *also_without: str) -> str:
        allowed = [kind for kind in weights if kind not in self._without and kind not in also_without]
        return self._draw.choices(allowed, [weights[kind] for kind in allowed])[0]

    def _name(self, kind: str) -> str:
        return f"{kind}{next(self._numbers)}"

    def block(self, depth: int, size: int = 2, without: tuple[str, ...] = ()) -> Block:
        return [self._part(depth, without) for _ in range(self._draw.randint(1, size))]

    def _part(self, depth: int, without: tuple[str, ...]) -> Part:
        draw = self._draw
        nesting = {"try": 5, "gather": 4, "group": 2, "child": 2, "map": 1} if depth else {}
        kind = self._choose(
            {"step": 12, "sleep": 2, "receive": 2, "timeout": 1, "log": 3, "emit": 6, "undo": 2} | nesting,
            *without,
        )
        if kind == "step":
            return self._step()
        name = self._name(kind)
        if kind == "sleep":
            return Sleep(name, draw.choice([0.05, 1.6, 1.6]))  # one of less than a second keeps its worker
        if kind in ("receive", "timeout"):
            wait = Receive(name, draw.choice([0.05, 1.6]) if kind == "timeout" else None)
            return draw.choice([wait, *[Try(self._name("try"), [wait], "DeadlineError", [self._step()])] * 3])
        if kind == "log":
            return Log(name)
        if kind == "emit":
            return Emit(name)
        if kind == "undo":
            return self._undo(name)
        if kind == "child":
            return self._child(name, depth - 1, without)
        if kind == "map":
            items = [self._child(f"{name}[{n}]", depth - 1, without) for n in range(draw.randint(1, 3))]
            return Map(name, items, draw.choice([None, 1, 2]))
        if kind == "try":
            return self._try(name, depth - 1, without)
        return Parallel(name, kind, [self.block(depth - 1, 2, without) for _ in range(draw.randint(2, 3))])

    def _undo(self, name: str) -> Try:
        """Return a handler after which the job fails. Its next try could get past the handled error."""
        failing: Part = Step(self._name("step"), "flaky", fails=1)
        if (how := self._choose({"alone": 2, "gather": 2, "group": 1})) != "alone":
            failing = Parallel(self._name(how), how, [[failing], [Step(self._name("step"))]])
        handler = [Step(self._name("step")), Step(self._name("step"), "flaky", fails=1)]
        return Try(name, [failing], "Exception", handler)

    def _child(self, name: str, depth: int, without: tuple[str, ...]) -> Child:
        body = self.block(depth, without=(*without, "receive"))  # only the first job gets messages
        return Child(name, body, self._is_typed and self._draw.random() < 0.6)

    def _try(self, name: str, depth: int, without: tuple[str, ...]) -> Try:
        classes = [None, "Exception", "Exception", "ServiceError", "DeadlineError"]
        catches = self._draw.choice(classes + ["JobCancelled"] * self._is_typed)
        part = Try(name, self.block(depth, 3, without), catches)
        if catches is not None:
            part.handler = self.block(0, 2, without)
        if catches is None or self._draw.random() < 0.2:
            part.final = self.block(
                0, 2, (*without, "log")
            )  # it also runs at each wait, so a log would repeat
        return part

    def _step(self) -> Step:
        draw = self._draw
        kind = self._choose({"good": 40, "flaky": 12, "broken": 2, "fatal": 1, "unstorable": 2})
        step = Step(self._name("step"), kind, draw.choice([0, 0, 0.01, 0.05, 0.2]))
        step.reads_key = "key" not in self._without
        step.streams = "stream" not in self._without and kind != "unstorable" and draw.random() < 0.25
        if kind != "good":
            step.fails = draw.randint(1, 3) if kind == "flaky" else 0
            step.retries = draw.choice([0, 0, 1, 2])
            step.parks = step.retries > 0 and "parking" not in self._without and draw.random() < 0.3
            step.keeps_errors = kind in ("flaky", "broken") and draw.random() < 0.1
        return step


def listing(block: Block, indent: str = "") -> Iterator[str]:
    """Yield the lines of a block, for people."""
    for part in block:
        match part:
            case Child():
                titles = [f"{'call' if part.is_called else 'start and join'} {part.name}:"]
            case Map():
                titles = [f"{part.name}, at_once={part.at_once}:"]
            case Try():
                titles = [f"try:  # {part.name}", f"except {part.catches}:", "finally:"]
            case Parallel():
                titles = [f"{part.name}, branch {n}:" for n in range(len(part.branches))]
            case _:
                titles = []
                yield f"{indent}{part!r}"
        for title, inner in zip(titles, blocks_in(part), strict=True):
            if inner:
                yield indent + title
                yield from listing(inner, indent + "    ")
