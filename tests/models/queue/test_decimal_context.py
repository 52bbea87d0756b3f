"""Each try has its own copy of the decimal context."""

import decimal

import pytest

import raftstate

pytestmark = pytest.mark.gate


def round_roughly(job):
    before, decimal.getcontext().prec = decimal.getcontext().prec, 3
    return before


async def round_roughly_async(job):
    return round_roughly(job)


def choose_precision():
    decimal.getcontext().prec = 40


@pytest.mark.parametrize("function", [round_roughly, round_roughly_async])
@pytest.mark.parametrize("pool", ["own", pytest.param("processes", marks=pytest.mark.processes)])
async def test_a_job_inherits_the_context_and_changes_it_for_nobody_else(store, pool, function):
    queue = store.queue("q")
    jobs = [await queue.add() for _ in range(3)]
    with decimal.localcontext(prec=40) as own:
        if pool == "processes":
            await queue.work(function, processes=1, on_start=choose_precision, until_empty=True)
        else:
            await store.work(raftstate.job(name="q")(function), until_empty=True)
        assert [own.prec, *[await job.result() for job in jobs]] == [40] * 4
