"""Orders and their jobs under faults that are drawn together: locked tables, silent connections, promotions.

Half of the clients go through PgBouncer. Each order commits with its job, by `connection=`.
`test_chaos_restores.py` draws the faults that lose commits.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import AsyncExitStack, ExitStack

import pytest

import raftstate
from tests.engines.postgres.shop import Database, Shop, start_clients
from tests.support.postgres_server import ON_POSTGRES, needs_pgbouncer

pytestmark = [*ON_POSTGRES, needs_pgbouncer]

BACKENDS_MAX = 5


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 6, marks=pytest.mark.prove)])
async def test_no_job_is_lost_or_doubled_no_worker_ends_and_backends_are_bounded(
    seed: int, rounds: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncExitStack() as stack:
        database, shop = Database(stack.enter_context(ExitStack()), seed), Shop()
        clients = await start_clients(database, stack)
        for store, _ in clients:  # a worker that has ended raises its error when the stack closes
            await stack.enter_async_context(store.queue("mail").worker(shop.mail, ttl=30))
        async with asyncio.TaskGroup() as tasks:
            for work in (shop.count_backends(database), *itertools.starmap(shop.take_orders, clients)):
                tasks.create_task(work)
            for number in range(rounds):
                await shop.advance()
                await database.suffer(everything=not number)
            await shop.advance()
            shop.is_open = False
        orders = {id for (id,) in database.primary.sql("table orders")}
        async with raftstate.connect_async(database.primary.database_url, timeout=60) as judge:
            async with asyncio.timeout(300):
                while (await judge.queue("mail").stats()).done < len(orders):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.1)
            jobs = [job.data async for job in judge.queue("mail").jobs()]
    print(f"{len(orders)} orders, {shop.runs.total()} runs; most backends: {dict(shop.backends)}")
    assert shop.acknowledged <= orders
    assert sorted(jobs) == sorted(shop.runs) == sorted(orders)
    # A job rightly runs again if an outage has outlasted its worker's lease.
    assert shop.runs.total() == len(orders) or "lost its lease" in caplog.text
    assert max(shop.backends.values()) <= BACKENDS_MAX
