"""More programs: races, pay runs, loops and messages. `shapes` explains their calls."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from raftstate import JobCancelled
from tests.system.ledger.shapes import order, shape

if TYPE_CHECKING:
    from tests.system.ledger.release import Calls


def offers(do: Calls, slow_after: str) -> list[asyncio.Task[str]]:
    """Start two tasks. The slow one begins first, but ends only once the step `slow_after` has begun."""

    async def slow() -> str:
        await do("note slow 1")
        await do("note slow 2", after=slow_after)
        return "slow"

    async def fast() -> str:
        await do("note fast 1", after="note slow 2")
        await do("note fast 2")
        return "fast"

    return [asyncio.create_task(slow()), asyncio.create_task(fast())]


async def first_of(*calls: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Return the task that ends first, and cancel the others."""
    tasks = [asyncio.create_task(each) for each in calls]
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for each in pending:
        each.cancel()
    return next(each for each in tasks if each in done)


_RACING = "note slow 2, note fast 2"
_RACE = {"path": "note a, note fast 2, buy fast, note slow 2, wait end", "edited": f"note a, {_RACING}"}


@shape("race", **_RACE, racing=_RACING)
async def race(do: Calls, is_stored: bool = False) -> None:
    await do("note a")
    tasks = offers(do, "buy fast")
    winner = await next(iter(asyncio.as_completed(tasks)))
    if is_stored:
        winner = await do.job.step("winner", str, winner)
    await do(f"buy {winner}")
    await asyncio.gather(*tasks)
    await do("wait end")


@shape("race in a task", **_RACE, racing=_RACING)
async def race_in_a_task(do: Calls) -> None:
    await asyncio.gather(race(do))


@shape("race with a stored winner", **_RACE)
async def stored_race(do: Calls) -> None:
    await asyncio.gather(race(do, is_stored=True))


_PAY_RUN = {
    "path": "note a, note fast 2, pay fast, note slow 2, wait 0, pay slow, wait 1",
    "edited": f"note a, {_RACING}",
}


async def pay_run(do: Calls, by_position: bool) -> None:
    await do("note a")
    tasks = offers(do, "pay fast")
    for number, loading in enumerate(asyncio.as_completed(tasks)):
        invoice = await loading
        await do(f"pay {invoice}", name=f"pay {number if by_position else invoice}")
        await do(f"wait {number}")


@shape("pay run by position", **_PAY_RUN, racing=_RACING)
async def pay_run_by_position(do: Calls) -> None:
    await pay_run(do, by_position=True)


@shape("pay run by data", **_PAY_RUN)
async def pay_run_by_data(do: Calls) -> None:
    await pay_run(do, by_position=False)


async def late_pay_run(do: Calls, by_position: bool) -> None:
    async def load(invoice: str) -> str:
        await do(f"note {invoice}")
        return invoice

    tasks = [asyncio.create_task(load(invoice)) for invoice in "abc"]
    await do("wait go")
    for number, invoice in enumerate([await each for each in asyncio.as_completed(tasks)]):
        await do(f"pay {invoice}", name=f"pay {number if by_position else invoice}")
        await do(f"wait {number}")


_LATE_PAY_RUN = {"path": "wait go, wait 0, wait 1", "owes": "pay a, pay b, pay c"}


@shape("late pay run by position", **_LATE_PAY_RUN, exception="tasks that are done")
async def late_pay_run_by_position(do: Calls) -> None:
    await late_pay_run(do, by_position=True)


@shape("late pay run by data", **_LATE_PAY_RUN, is_unordered=True)
async def late_pay_run_by_data(do: Calls) -> None:
    await late_pay_run(do, by_position=False)


# ---- a message against a deadline

_DEADLINE = {"path": "charge a, wait a, ship a, wait end", "owes": "ship a", "has_deadline": True}


async def ship_if_paid(do: Calls, is_race: bool) -> None:
    await do("charge a")
    try:
        if is_race:
            message = (await first_of(do.job.sleep("deadline", do.deadline), do("wait a"))).result()
        else:
            message = await do("wait a", until=do.deadline)
        await do("refund a" if message is None else "ship a")
    except JobCancelled:
        await do("refund a")
        raise
    await do("wait end")


@shape("message against a deadline", **_DEADLINE, edited="charge a", racing="wait a")
async def message_against_a_deadline(do: Calls) -> None:
    await ship_if_paid(do, is_race=True)


@shape("message with a timeout", **_DEADLINE)
async def message_with_a_timeout(do: Calls) -> None:
    await ship_if_paid(do, is_race=False)


@shape("unread race", "charge a, wait a, ship a", exception="a race that nobody reads")
async def unread_race(do: Calls) -> None:
    await do("charge a")
    try:
        await first_of(do("wait a"), do("listen for an objection"))
        await do("ship a")
    except JobCancelled:
        await do("refund a")
        raise


# ---- loops


async def bill(do: Calls) -> None:
    """Charge and ship in each of two rounds. The steps have the same names in both."""
    period = do.data
    await do(f"charge {period}", name="charge")
    try:
        await do(f"wait {period}")
        await do(f"ship {period}", name="ship")
    except JobCancelled:
        await do(f"refund {period}", name="refund")
        raise
    await do.job.again(period + 1)


_PERIODS = {"path": "charge 0, wait 0, ship 0, charge 1, wait 1", "unreplayed": "ship 0"}


@shape("again", **_PERIODS, edited="charge 1")
async def again(do: Calls) -> None:
    if do.data < 2:
        await bill(do)


@shape("again beside a listener", **_PERIODS)
async def again_beside_a_listener(do: Calls) -> None:
    if do.data < 2:
        await asyncio.gather(bill(do), do("listen for a notice"))


@shape("send_or_add", "look open, wait a, book 1, look close", edited="wait a", by_send_or_add=True)
async def account(do: Calls) -> None:
    await do("look open")
    await do(f"book {await do('wait a')}")
    await do("look close")


@shape("send_or_add with an idle timer", "book 1, look close", by_send_or_add=True)
async def idle_account(do: Calls) -> None:
    winner = await first_of(do("wait a"), do("listen for a refund"), do.job.sleep("idle", 0.1))
    if winner.result() is not None:
        await do(f"book {winner.result()}")
        await do.job.again(0)
    await do("look close")


@shape("from_step", "charge a, look price, wait a, wait b, ship a", retry_from="look price")
async def repriced_order(do: Calls) -> None:
    await order(do, "a", "look price", "wait a", "wait b")


@shape("from_step with send_or_add", "wait a, wait b, wait end", retry_from="look price", by_send_or_add=True)
async def repriced_invoice(do: Calls) -> None:
    await do("look price")
    for message in [await do(each) for each in ("wait a", "wait b", "wait end")]:
        await do(f"book {message}")
