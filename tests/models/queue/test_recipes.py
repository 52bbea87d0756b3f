"""The manual's programs for a deploy and for a subscription charge each customer once."""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import raftstate
from tests.models.queue.faults import back_up, restore
from tests.models.queue.typed.running import run

MANUAL = Path(__file__).parents[3] / "docs/models"


def program_of(page, job):
    """Return the globals of the manual's program that defines a job, without its demonstration."""
    blocks = re.findall(r"```python\n(.*?)```", (MANUAL / page).read_text(), re.DOTALL)
    [code] = (each for each in blocks if f"def {job}(" in each)
    names = {"__name__": __name__}
    exec(code.partition("\nwith raftstate.connect(")[0], names)
    return names


async def test_a_deploy_with_a_new_name_charges_each_order_once(store):
    program, bank = program_of("deploys.md", "order_v2"), {}

    def book(cents: int) -> None:
        is_new = raftstate.idempotency_key() not in bank
        bank[raftstate.idempotency_key()] = cents
        if is_new and cents == 200:
            raise raftstate.NonRetryableError("the bank's answer is lost")

    program["book"], old, new = book, program["order"], program["order_v2"]
    jobs = [await store.queue(old).add(cents) for cents in (100, 200)]
    await run(store, old, skip=0)
    assert sorted(bank.values()) == [100, 200]

    deployed = old, new
    jobs.append(await store.queue(deployed[-1]).add(300))
    await jobs[1].retry()
    for each in jobs:
        await each.send(program["PACKED"], True)
    await run(store, *deployed)
    assert [await each.result() for each in jobs] == [None] * 3
    assert sorted(bank.values()) == [100, 200, 350]


@pytest.mark.parametrize(("has_own_key", "charges"), [(True, 2), (False, 4)])
async def test_only_keys_from_its_data_keep_a_restored_subscription_from_charging_again(
    store, has_own_key, charges
):
    program, keys = program_of("long-jobs.md", "subscription"), []
    due = datetime(datetime.now(UTC).year + 2, 1, 1, tzinfo=UTC)  # the next charge is in January, too

    def pay(customer: str, idempotency_key: str) -> str:
        keys.append(idempotency_key if has_own_key else raftstate.idempotency_key())
        return "17"

    async def webhook(id, days):
        program["now"] = lambda: due + timedelta(days=days)
        await store.queue(subscription).send_or_add(
            "ann", program["BILLING"], "news", message_id=id, data=due
        )
        await run(store, subscription, skip=0)

    program["pay"], subscription = pay, program["subscription"]
    await webhook("subscribed", -9)
    backup = await back_up(store)
    for days in -2, -1, 0, 30:
        await webhook(f"day {days}", days)
    await restore(store, backup)
    for days in 31, 32:
        await webhook(f"day {days}", days)
    assert (len(keys), len(set(keys))) == (4, charges)
