"""Tests of the desk. They skip its waits, and replay each job after every step."""

import importlib
from collections import Counter
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
import world
from billing import BILLING, subscription


@pytest.fixture(params=[("pydantic_ai", "with_pydantic_ai"), ("agents", "with_openai_agents")])
def reply(request, monkeypatch):
    framework, module = request.param
    pytest.importorskip(framework)
    monkeypatch.setenv("PACE", "0")
    return importlib.import_module(module).reply


def say(store, reply, text):
    turn = world.Turn(customer="ann", message_id=text, text=text)
    return store.queue(reply).add(turn, id=text, owner="ann", group="ann")


def effects(capsys):
    return Counter(line.partition(":")[0] for line in capsys.readouterr().out.splitlines())


def subscribe(store):
    sub = world.Subscription(customer="ann", price=Decimal("19.90"), due=datetime.now(UTC))
    return store.queue(subscription).add(sub, id="ann", owner="ann")


def test_an_approved_credit_and_a_second_turn(raftstate_store, raftstate_jobs, reply, capsys):
    raftstate_jobs.replay = True
    job, second = say(raftstate_store, reply, "charged twice"), say(raftstate_store, reply, "thanks")
    raftstate_jobs.run(raftstate_store, reply, skip=0)
    job.refresh()
    assert job.waiting_for[0].question["tool"] == "grant_credit"
    job.send(job.waiting_for[0].topic, True)
    raftstate_jobs.run(raftstate_store, reply)
    assert job.result(timeout=0).startswith("Answer 1: credited 19.90")
    assert second.result(timeout=0).startswith("Answer 2: Hello")
    assert effects(capsys) == {"model": 4, "invoices": 1, "credit": 1}


def test_nobody_approves(raftstate_store, raftstate_jobs, reply, capsys):
    job = say(raftstate_store, reply, "charged twice")
    raftstate_jobs.run(raftstate_store, reply)
    assert "Nobody has approved" in job.result(timeout=0)
    assert effects(capsys)["credit"] == 0


def test_a_year_has_twelve_charges(raftstate_store, raftstate_jobs, capsys):
    subscribe(raftstate_store)
    raftstate_jobs.run(raftstate_store, subscription, skip=timedelta(days=355))
    assert effects(capsys) == {"charge": 12, "mail": 12}


def test_a_new_card_is_charged_at_once(raftstate_store, raftstate_jobs, capsys, monkeypatch):
    monkeypatch.setattr(world, "declined", {"ann"})
    job = subscribe(raftstate_store)
    raftstate_jobs.run(raftstate_store, subscription, skip=timedelta(days=1))
    assert effects(capsys) == {"mail": 1}
    world.declined.clear()
    job.send(BILLING, world.Billing(kind="card_updated"), id="event 1")
    raftstate_jobs.run(raftstate_store, subscription, skip=0)
    assert effects(capsys) == {"charge": 1, "mail": 1}
