"""A page of jobs, `upkeep` and a plain `forget` cost the same however many jobs there are."""

from functools import partial

import pytest

from raftstate.models.base.filters import time_of
from raftstate.models.base.records import now_ms
from raftstate.ui.logins import Visitor
from raftstate.ui.views import queues as pages
from raftstate.ui.views.search import search
from tests.models.queue import queues
from tests.models.queue.settling import ids
from tests.support.costs import counting

clock, queue = queues.clock, queues.queue
EU = {"shop": "eu"}


async def cost_of(store, call):
    with counting(store) as cost:
        await call()
    return cost


async def costs_at_two_sizes(store, queue, clock, calls_for):
    """Return what some calls cost with 130 jobs, and with three times as many. The last 20 are younger."""
    costs = []
    for count in 110, 240:
        clock.now_s += 60
        await queue.add_many(range(count), owner="ann", labels=EU)
        clock.now_s += 60
        await queue.add_many(range(20), owner="ann", labels=EU)
        calls = await calls_for(time_of(now_ms()))
        for call in calls.values():  # a client's first use of a list checks it
            await call()
        costs.append({name: await cost_of(store, call) for name, call in calls.items()})
    return costs


async def test_a_page_of_each_list_costs_the_same_at_two_sizes(store, queue, clock):
    async def calls_for(since):
        [*_, cursor] = [job.cursor async for job in queue.jobs(owner="ann", since=since, limit=1)]
        filters = {
            "state": {"status": "waiting"},
            "owner": {"owner": "ann"},
            "owner, late page": {"owner": "ann", "after": cursor},
            "label": {"labels": EU},
            "since": {"since": since},
            "owner since": {"owner": "ann", "since": since},
            "newest": {"newest_first": True},
            "newest of a state": {"newest_first": True, "status": "waiting"},
            "newest of a rare state": {"newest_first": True, "status": "dead"},
            "newest of an owner": {"newest_first": True, "owner": "ann"},
            "newest of a label": {"newest_first": True, "labels": EU},
        }
        return {name: partial(ids, queue, limit=50, **each) for name, each in filters.items()}

    few, many = await costs_at_two_sizes(store, queue, clock, calls_for)
    assert few == many
    assert {name: cost.reads for name, cost in many.items() if cost.reads > 4} == {}
    assert (many["newest"].reads, many["newest"].rows, many["since"].rows) == (2, 100, 40)


async def test_a_client_s_first_list_of_the_newest_50_takes_six_requests_with_large_data(store, queue):
    await queue.add_many(["large" * 300] * 60)
    assert (await cost_of(store, partial(ids, queue, newest_first=True, limit=50))).reads == 6


@pytest.mark.gate
async def test_the_web_ui_s_pages_cost_the_same_at_two_sizes(store, queue, clock, monkeypatch):
    monkeypatch.setattr(pages, "_HINTS_S", 60)
    visitor = Visitor(store, None)

    async def calls_for(_):
        return {
            "state": partial(pages.jobs, visitor, queue="q", status="waiting"),
            "owner": partial(pages.jobs, visitor, queue="q", owner="ann"),
            "label": partial(pages.jobs, visitor, queue="q", labels="shop=eu"),
            "search": partial(search, visitor, text="shop=eu"),
        }

    few, many = await costs_at_two_sizes(store, queue, clock, calls_for)
    assert few == many
    assert max(cost.reads for cost in many.values()) < 60


async def test_a_plain_forget_reads_no_row_for_each_job_and_upkeep_reads_pages(store, queue, clock):
    async def calls_for(_):
        return {"upkeep": store.upkeep, "forget": partial(store.forget, "bob", plain=True)}

    few, many = await costs_at_two_sizes(store, queue, clock, calls_for)
    assert few["forget"] == many["forget"]
    assert (many["upkeep"].reads, many["upkeep"].rows) == (few["upkeep"].reads, few["upkeep"].rows + 2 * 260)
