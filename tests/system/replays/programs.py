"""Draws random programs, and shows them."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import NamedTuple

STEPS = "step", "flaky", "broken"
"""A flaky step fails in its first attempt, and a broken one in all."""
CHILDREN = "child", "flaky child", "broken child"
WAITS = "sleep", "nap", "receive"
"""A sleep takes a day, unless the job is woken. A nap keeps its worker."""
FORKS = "gather", "collect", "group", "race", "completed", "limited", "pipe", "background"
HANDLERS = "try", "undo", "finally"
"""Their second part is the handler. "try" ends the error. "undo" raises it again, and also takes a cancel."""

_DEPTH_MAX = 3


class Statement(NamedTuple):
    """A call, or a construct with blocks in `parts`.

    "outer" is a step with inner steps. "start" starts a child, runs its part, and joins the child.
    `before`: "log" or "emit", which the program does just before the call.
    """

    kind: str
    name: str
    parts: tuple[Block, ...] = ()
    before: str = ""


Block = tuple[Statement, ...]


def draw_program(seed: int, is_straight: bool = False) -> Block:
    """Return the program of a seed. A straight one has no tasks, and no handlers within steps."""
    return _Drawing(random.Random(f"program {seed}"), is_straight).block(0, is_in_step=False)


class _Drawing:
    def __init__(self, rng: random.Random, is_straight: bool) -> None:
        self._rng = rng
        self._is_straight = is_straight
        self._count = 0
        self._size = rng.randint(6, 20)
        """After so many statements, the open blocks get only what they must have."""

    def block(self, depth: int, is_in_step: bool) -> Block:
        """Return a block. It begins with a call, so that no branch ends before it has had an outcome."""
        statements = [self._call(depth, is_in_step)]
        for _ in range(self._rng.randint(0, 2) if depth else 3):
            if self._count >= self._size:
                break
            is_nested = depth < _DEPTH_MAX and self._rng.random() < (0.5 if depth else 0.8)
            statements.append((self._construct if is_nested else self._call)(depth, is_in_step))
        if not depth:  # a last wait, so that most programs are replayed as a whole
            statements.append(self._new(self._rng.choice(("sleep", "receive", "step"))))
        return tuple(statements)

    def _new(self, kind: str, *parts: Block) -> Statement:
        self._count += 1
        before = "" if parts else self._rng.choice(["log", "emit"] + [""] * 14)
        return Statement(kind, f"{kind} {self._count}", parts, before)

    def _call(self, depth: int, is_in_step: bool) -> Statement:
        kinds = ["step"] * 12 + ["flaky", "flaky", "flaky", "broken"] * (depth > 0)
        if not is_in_step:
            kinds += [*WAITS, "receive", "child", *CHILDREN[1:] * (depth > 0)]
        return self._new(self._rng.choice(kinds))

    def _construct(self, depth: int, is_in_step: bool) -> Statement:
        def part() -> Block:
            return self.block(depth + 1, is_in_step)

        # No replay can tell how long a cancelled step took to end. So a step has no `finally`.
        handlers = HANDLERS if not is_in_step else () if self._is_straight else ("try", "undo")
        forks = () if self._is_straight else FORKS
        kind = self._rng.choice([*forks, *handlers, "outer", *(() if is_in_step else ("outer", "start"))])
        if kind in ("outer", "start"):
            statement = self._new(kind, self.block(depth + 1, is_in_step or kind == "outer"))
        else:
            count = 2 if kind in (*HANDLERS, "background") else self._rng.choice((2, 2, 3))
            statement = self._new(kind, *(part() for _ in range(count)))
        if handlers and kind != "try" and self._rng.random() < 0.6:
            return self._new(self._rng.choice(("try", "try", *handlers)), (statement,), part())
        return statement


def listing(block: Block, indent: str = "") -> Iterator[str]:
    """Yield the lines that show a program."""
    for statement in block:
        yield indent + statement.name + (f" (after {statement.before})" if statement.before else "")
        for number, part in enumerate(statement.parts):
            if statement.kind in FORKS:
                yield f"{indent}  branch {number}:"
            elif number:
                yield f"{indent}  handler:"
            yield from listing(part, indent + "    ")
