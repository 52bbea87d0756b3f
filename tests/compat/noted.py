"""Stores and reads values that get notes. 0.3.0 has run `begin`; see `make_jobs`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import pydantic

import raftstate
from raftstate.testing import JobDriver


class Bill(NamedTuple):
    cents: int
    tip: int = 0


@dataclass
class Approve:
    by: str


@dataclass
class Reject:
    reason: str


class Case(pydantic.BaseModel):
    answer: Approve | Reject
    bill: Bill
    note: str | None = None


BILL = Bill(1_000, 200)
CASE = Case(answer=Reject("late"), bill=BILL)
BILLS, CASES = raftstate.Topic("bill", Bill), raftstate.Topic("case", Case)


def load_bill() -> Bill:
    return BILL


def load_case() -> Case:
    return CASE


@raftstate.job(retries=0)
def child(job: raftstate.JobContext, case: Case) -> Bill:
    return case.bill


@raftstate.job(retries=0)
def parent(job: raftstate.JobContext, bill: Bill) -> Case:
    bills = [bill, job.step("bill", load_bill), job.call("child", child, CASE), job.receive(BILLS, name="a")]
    cases = [job.step("case", load_case), job.receive(CASES, name="b")]
    job.sleep("the other side goes on", 3_600)
    assert [*bills, job.receive(BILLS, name="c")] == [BILL] * 5
    assert [*cases, job.receive(CASES, name="d")] == [CASE] * 3
    return CASE


def begin(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        store.workflow("w").checkpoint(CASE)
        store.agent("a", type=Case, states={"open": {"set": "open"}}).send("set", CASE)
        job = store.queue(parent).add(BILL, id="j")
        for topic, value in [(BILLS, BILL), (CASES, CASE)] * 2:
            job.send(topic, value)
        JobDriver().run(store, parent, child, skip=0)


def finish(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        JobDriver().run(store, parent, child)
    check_results(url)


def check_results(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        assert store.queue(parent).job("j").result(timeout=30) == CASE
        assert store.queue("parent").job("j").data == [1_000, 200]


def check_states(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        assert store.workflow("w").restore(type=Case).state == store.agent("a", type=Case).data() == CASE
