"""More programs, each just past a limit in `raftstate.models.queue.run`. `shapes` explains their calls.

The numbers are literal, so that these programs also run on the last release.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from raftstate import JobCancelled
from tests.system.ledger.shapes import order, shape

if TYPE_CHECKING:
    from tests.system.ledger.release import Calls

_LONG = "x" * 60


async def order_around(do: Calls, middle: Callable[[], Awaitable[Any]]) -> None:
    await do("charge a")
    try:
        await middle()
        await do("wait a")
        await do("ship a")
    except JobCancelled:
        await do("refund a")
        raise


@shape("17 entries", "wait go, note 15, note 16, wait a", owes="ship a", edited="note 15")
async def past_a_page(do: Calls) -> None:
    """A page of the order has 16 entries."""
    await order(do, "a", "wait go", *(f"note {number}" for number in range(17)), "wait a")


@shape("26 steps at once", "note 25, wait a", owes="ship a")
async def past_a_commit(do: Calls) -> None:
    """A commit has 25 outcomes."""
    await order_around(do, lambda: asyncio.gather(*(do(f"note {number}") for number in range(26))))


@shape("51 steps at once", "note 50, wait a", owes="ship a")
async def past_an_entry(do: Calls) -> None:
    """An entry lists 50 calls."""
    await order_around(do, lambda: asyncio.gather(*(do(f"note {number}") for number in range(51))))


@shape("21 errors at once", "wait a, wait end", fails=", ".join(f"ship {number}" for number in range(21)))
async def past_the_rows_of_a_commit(do: Calls) -> None:
    """A commit has 20 rows beside its outcomes, and a failed try counts the errors of 20 steps."""

    async def fulfil(part: int) -> None:
        await do(f"charge {part}")
        try:
            await do(f"ship {part}")
        except do.declined:
            await do(f"refund {part}")

    await asyncio.gather(*map(fulfil, range(21)))
    await do("wait a")
    await do("wait end")


@shape("30 waits at once", "wait all 0, wait a", owes="ship a")
async def all_waits(do: Calls) -> None:
    """A job may have 30 waits at once."""
    await order_around(do, lambda: asyncio.gather(*(do(f"wait all {number}") for number in range(30))))


@shape("31 waits at once", "note a", dies_of="more than 30 waits")
async def too_many_waits(do: Calls) -> None:
    await do("note a")
    await asyncio.gather(*(do(f"listen {number}") for number in range(31)))


@shape("13 children", "wait go, wait a", owes="ship a, pay 12", has_children=True)
async def past_the_children_of_a_commit(do: Calls, count: int = 13) -> None:
    """A commit starts 12 children."""
    await do("wait go")
    await order_around(do, lambda: do.job.map("payments", do.step_job, [f"pay {n}" for n in range(count)]))


@shape("17 children", "wait go, wait a", owes="ship a, pay 16", has_children=True)
async def past_the_outcomes_read_alone(do: Calls) -> None:
    """The outcomes of up to 16 children are read one by one."""
    await past_the_children_of_a_commit(do, 17)


@shape("9 log lines", "note a, wait a", owes="ship a")
async def past_the_reports(do: Calls) -> None:
    """Eight log lines may hold up the next outcome."""

    async def report() -> None:
        await do("note a")
        for number in range(9):
            await do.job.log(f"line {number}")
        await do("note c")

    await order_around(do, lambda: asyncio.gather(report(), do("note b")))


@shape("long names", "note a, note b, wait a", owes="ship a", edited="note b")
async def past_the_length_of_a_name(do: Calls) -> None:
    """The order holds 60 characters of a name, and these names differ only after them."""
    await order_around(do, lambda: asyncio.gather(*(do(f"note {x}", name=_LONG + x) for x in "ab")))
