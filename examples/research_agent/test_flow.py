"""Tests of the jobs. Two days of waiting take no time: `pytest`."""

import agent
import pytest
from agent import Approval, Request
from flow import APPROVAL, ask, research


@pytest.fixture(autouse=True)
def quick_model(monkeypatch):
    monkeypatch.setattr(agent, "PACE_S", 0)


def test_approved_after_a_failure_of_the_model(raftstate_store, raftstate_jobs):
    job = raftstate_store.queue(research).add(Request(user="ann", topic="flaky bees"))
    job.send(APPROVAL, Approval(ok=True))
    raftstate_jobs.run(raftstate_store, research, ask)
    assert job.result(timeout=5).approved


def test_two_days_without_an_answer(raftstate_store, raftstate_jobs):
    job = raftstate_store.queue(research).add(Request(user="ann", topic="ants"))
    raftstate_jobs.run(raftstate_store, research, ask)
    assert not job.result(timeout=5).approved
