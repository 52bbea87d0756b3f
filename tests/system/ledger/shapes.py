"""The programs under test. Each but the naive one is correct, so a wrong ledger is the library's fault.

`await do("charge a")` makes one call. The first word says what it is:

    charge, ship, refund    steps on one part of an order; the rest of the name is the part
    buy, pay, book          other steps whose effects count
    note                    a harmless step, which asks for no key, and which a deploy may remove
    look                    a step without an effect or a key, which may run again
    wait                    a `receive`, which the trial answers
    listen                  a `receive` that nobody answers
    block                   a run of steps, which a deploy may nest in a step
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftstate import JobCancelled

if TYPE_CHECKING:
    from tests.system.ledger.release import Calls

Program = Callable[["Calls"], Coroutine[Any, Any, None]]


@dataclass(frozen=True)
class Shape:
    """A program, and the places in it that get edits and faults."""

    name: str
    program: Program
    path: tuple[str, ...]
    """Its calls without a fault, in their order. A large program lists only some."""
    handler: tuple[str, ...] = ()
    """The calls that a cancel at its first wait leads to."""
    edited: tuple[str, ...] = ()
    """The calls that get each edit that fits them."""
    guarded: tuple[str, ...] = ()
    """The calls before which an added step may fail for good, because a handler then undoes all."""
    swapped: str | None = None
    """The first of two calls that the program makes by `in_any_order`."""
    fails: tuple[str, ...] = ()
    """The steps that fail in their first attempt. A second one would succeed, and show in the ledger."""
    together: tuple[str, ...] = ()
    """Steps that begin at once. A fault waits until all have begun."""
    racing: tuple[str, ...] = ()
    """The calls of a race whose winner no step stores."""
    in_child: tuple[str, ...] = ()
    """The calls that a child's function makes."""
    unreplayed: tuple[str, ...] = ()
    """The calls that no replay comes to, because they are within a finished step or an earlier round."""
    owes: tuple[str, ...] = ()
    """Effects that it must have had, unless it was cancelled. Its charges and payments count, too."""
    retry_from: str | None = None
    dies_of: str | None = None
    """A part of the error of which it must die."""
    exception: str | None = None
    """What it does that the manual doesn't promise; see `judge.is_excepted`."""
    is_naive: bool = False
    """Whether its handler is `except Exception`, which takes a bug, but no cancel."""
    is_unordered: bool = False
    """Whether each run makes its payments in another order. That looks like a rename, and gets a yes."""
    on_threads: bool = False
    has_children: bool = False
    has_deadline: bool = False
    by_send_or_add: bool = False


SHAPES: dict[str, Shape] = {}


def shape(name: str, path: str, **traits: Any) -> Callable[[Program], Program]:
    """Register a program. Lists of calls are given as one text, with commas."""
    for key, value in traits.items():
        if getattr(Shape, key) == ():
            traits[key] = tuple(value.split(", "))

    def register(program: Program) -> Program:
        SHAPES[name] = Shape(name, program, tuple(path.split(", ")), **traits)
        return program

    return register


# ---- straight sagas

_SAGA = {"path": "charge a, note a, wait a, ship a, wait end", "handler": "refund a, wait undone"}


@shape("saga", **_SAGA, edited="charge a, note a, wait a, ship a, refund a, wait undone", swapped="note a")
@shape("saga on threads", **_SAGA, edited="charge a, wait a", on_threads=True)
async def saga(do: Calls) -> None:
    await do("charge a")
    try:
        await do.in_any_order("note a", "wait a")
        await do("ship a")
    except JobCancelled:
        await do("refund a")
        await do("wait undone")
        raise
    await do("wait end")


@shape("naive saga", _SAGA["path"], edited="charge a, wait a", is_naive=True)
@shape("naive saga on threads", _SAGA["path"], is_naive=True, on_threads=True)
async def naive_saga(do: Calls) -> None:
    await do("charge a")
    try:
        await do("note a")
        await do("wait a")
        await do("ship a")
    except Exception:
        await do("refund a")
        await do("wait undone")
        raise
    await do("wait end")


@shape("late charge", "note a, wait a, charge a, ship a", handler="note undo, wait undone", edited="wait a")
async def late_charge(do: Calls) -> None:
    await do("note a")
    try:
        await do("wait a")
        await order(do, "a")
    except JobCancelled:
        await do("note undo")
        await do("wait undone")
        raise


async def order(do: Calls, part: str, *middle: str, undo: tuple[str, ...] = ()) -> None:
    """Charge, make the calls of `middle`, and ship. After a cancel, make the calls of `undo`, or refund."""
    await do(f"charge {part}")
    try:
        for each in (*middle, f"ship {part}"):
            await do(each)
    except JobCancelled:
        for each in undo or (f"refund {part}",):
            await do(each)
        raise


_FAILING = {"path": "block a, charge a, ship a, note undo, refund a, wait end", "fails": "ship a"}


@shape("failed shipment", **_FAILING, edited="block a, ship a, note undo, refund a")
@shape("failed shipment on threads", **_FAILING, edited="block a", on_threads=True)
async def failed_shipment(do: Calls) -> None:
    async def fulfil() -> None:
        await do("charge a")
        try:
            await do("ship a")
        except do.declined:
            await do("note undo")
            await do("refund a")
        except JobCancelled:
            await do("refund a")
            raise

    await do.block("block a", fulfil)
    await do("wait end")


@shape("one handler", "charge a, wait a, ship a, refund a, wait undone", fails="ship a", edited="ship a")
async def one_handler(do: Calls) -> None:
    await do("charge a")
    try:
        await do("wait a")
        await do("ship a")
    except (do.declined, JobCancelled) as error:
        await do("refund a")
        await do("wait undone")
        if isinstance(error, JobCancelled):
            raise


@shape("other carrier", "charge a, ship a, refund a, wait undone", fails="ship a")
async def other_carrier(do: Calls) -> None:
    await do("charge a")
    try:
        await do("ship a")
    except (do.declined, JobCancelled):
        await do("refund a")
        await do("wait undone")
    except ConnectionError:  # the base class of `declined`
        await do("ship a", name="ship by post")


@shape("refunds under gather", "charge a, charge b, wait a, ship a, refund a, wait end", fails="ship a")
async def refunds_under_gather(do: Calls) -> None:
    charged = ["a"]
    await do("charge a")
    try:
        await do("charge b")
        charged.append("b")
        await do("wait a")
        await do("ship a")
        charged.remove("a")
        await do("ship b")
    except (do.declined, JobCancelled):
        await asyncio.gather(*(do(f"refund {part}") for part in charged))
    await do("wait end")


# ---- branches


async def in_group(*branches: Coroutine[Any, Any, Any], body: Callable[[], Awaitable[Any]] | None = None):
    async with asyncio.TaskGroup() as group:
        for each in branches:
            group.create_task(each)
        if body is not None:
            await body()


def branch_a(do: Calls) -> Coroutine[Any, Any, None]:
    return order(do, "a", "wait a", undo=("refund a", "wait undone"))


def branch_b(do: Calls) -> Coroutine[Any, Any, None]:
    return order(do, "b", "wait b", undo=("note undo", "refund b"))


def quick_a(do: Calls) -> Coroutine[Any, Any, None]:
    """Its handler has no wait, and ends before that of the other branch."""
    return order(do, "a", "wait a")


_TWO = {"path": "charge a, charge b, wait a, ship a, wait b, ship b", "together": "charge a, charge b"}


@shape("gather", **_TWO, handler="refund a, wait undone", edited="charge a, wait a")
async def gather(do: Calls) -> None:
    await asyncio.gather(branch_a(do), branch_b(do))


@shape("gather with quick handlers", **_TWO)
async def quick_gather(do: Calls) -> None:
    await asyncio.gather(quick_a(do), branch_b(do))


@shape("group", **_TWO, handler="refund a, wait undone", edited="charge b, wait a")
async def group(do: Calls) -> None:
    await in_group(branch_a(do), branch_b(do))


@shape("group with a body", **_TWO)
async def group_with_a_body(do: Calls) -> None:
    await in_group(quick_a(do), body=lambda: branch_b(do))


@shape("nested groups", **_TWO)
async def nested_groups(do: Calls) -> None:
    async def inner() -> None:
        await asyncio.gather(branch_b(do))

    await in_group(in_group(quick_a(do)), inner())


_AROUND = {"path": "charge a, note a, wait a, wait b, ship a", "handler": "refund a"}


async def around(do: Calls, run_all: Callable[..., Awaitable[Any]]) -> None:
    async def prepare(part: str) -> None:
        await do(f"note {part}")
        await do(f"wait {part}")

    await do("charge a")
    try:
        await run_all(prepare("a"), prepare("b"))
        await do("ship a")
    except* JobCancelled:
        await do("refund a")
        raise


@shape("handler around gather", **_AROUND, edited="note a")
async def around_gather(do: Calls) -> None:
    await around(do, asyncio.gather)


@shape("handler around a group", **_AROUND, edited="wait a")
async def around_group(do: Calls) -> None:
    await around(do, in_group)


@shape("background", "note a, charge a, wait a, ship a", handler="refund a, wait undone", edited="charge a")
async def background(do: Calls) -> None:
    reminder = asyncio.create_task(do("listen for a reminder"))
    try:
        await do("note a")
        await branch_a(do)
    finally:
        reminder.cancel()


@shape(
    "inner steps",
    "note a, charge a, wait a, note b, ship a, wait end",
    edited="charge a",
    unreplayed="note a, charge a, note b, ship a",
)
async def inner_steps(do: Calls) -> None:
    await do.outer("payment", "note a", "charge a")
    try:
        await do("wait a")
        await do.outer("delivery", "note b", "ship a")
    except JobCancelled:
        await do.outer("undoing", "note undo", "refund a")
        raise
    await do("wait end")


# ---- children


@shape("call", "wait go, charge a, wait a, ship a", in_child="charge a, ship a", has_children=True)
@shape(
    "failed call",
    "wait go, charge a, wait a, ship a, refund a, wait end",
    in_child="charge a, ship a, refund a",
    fails="ship a",
    has_children=True,
)
async def call(do: Calls) -> None:
    await do("wait go")
    await do.child("charge a")
    try:
        await do("wait a")
        await do.child("ship a")
    except (*do.child_errors, JobCancelled):
        await do.child("refund a")
    await do("wait end")


_ORDERS = {
    "path": "wait go, charge a, charge b, wait end",
    "together": "charge a, charge b",
    "in_child": "charge a, charge b",
    "has_children": True,
}


@shape("start and join", **_ORDERS, edited="wait end")
async def start_and_join(do: Calls) -> None:
    await do("wait go")
    children = [await do.job.start(f"order {part}", do.order_job, part) for part in "ab"]
    await do.job.join("orders", children)
    await do("wait end")


@shape("map", **_ORDERS, edited="wait go")
async def map_orders(do: Calls) -> None:
    await do("wait go")
    await do.job.map("orders", do.order_job, ["a", "b"])
    await do("wait end")
