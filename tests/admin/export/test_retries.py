"""A job can be retried from a step after it has moved to another store, and keeps its error."""

from __future__ import annotations

from decimal import Decimal

import pytest

import raftstate
from raftstate.models import Job
from tests.admin.export.conftest import Place


@pytest.mark.gate
def test_the_order_of_calls_and_their_keys_outlast_an_import(source: Place, target: Place) -> None:
    keys: dict[str, list[str]] = {"z": [], "m": [], "a": []}

    def run(job: Job) -> None:
        job.step("z", lambda: keys["z"].append(raftstate.idempotency_key()))
        job.receive("ok")
        job.step("m", lambda: keys["m"].append(raftstate.idempotency_key()))
        job.step("a", lambda: keys["a"].append(raftstate.idempotency_key()))

    for number in range(50):  # so the tokens of this store are greater than those of the next
        source.store.put(str(number), b"")
    queue = source.store.queue("q")
    queue.add(id="x").send("ok", {"by": "ann"}, id="once")
    queue.work(run, until_empty=True)
    queue.job("x").retry(from_step="a")
    target.take(source.export())
    queue = target.store.queue("q")
    queue.work(run, until_empty=True)
    job = queue.job("x")
    assert [it.name for it in job.timeline() if it.is_dropped] == ["a"]
    assert job.retry(from_step="m")
    assert not job.send("ok", id="once")
    queue.work(run, until_empty=True)
    assert [(len(each), len(set(each))) for each in keys.values()] == [(1, 1), (2, 2), (3, 3)]


class DeclinedError(Exception):
    def __init__(self, *, amounts: list[Decimal]) -> None:
        super().__init__("declined")
        self.amounts = amounts


def test_a_dead_job_s_error_keeps_its_attributes(source: Place, target: Place) -> None:
    def run(job: Job) -> None:
        raise DeclinedError(amounts=[Decimal("9.90")])

    queue = source.store.queue("q", retries=0)
    queue.add(id="x")
    queue.work(run, until_empty=True)
    lines = source.export()
    target.take(lines)
    with pytest.raises(DeclinedError) as raised:
        target.store.queue("q").job("x").result(0)
    assert (raised.value.amounts, target.export()) == ([Decimal("9.90")], lines)
