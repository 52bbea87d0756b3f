"""The commands that cancel, retry and answer jobs keep the books right, and say what they have done."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

import raftstate
from raftstate.admin.doctor.jobs import diagnose
from raftstate.cli.models.queue import changes
from tests.models.queue.retry.shop import PACKED, Shop
from tests.support.commands import Run

pytestmark = pytest.mark.gate


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setenv("RAFTSTATE_URL", f"sqlite:///{tmp_path}/state.db")
    with raftstate.connect(timeout=60) as store:
        yield Shop(store, "call")


@pytest.mark.parametrize("chosen", [["o", "new"], ["--status", "waiting"], ["o", "new", "--tidy"]], ids=str)
def test_a_cancel_refunds_and_says_that_it_needs_a_worker(shop: Shop, run: Run, chosen: list[str]) -> None:
    shop.charged()
    shop.store.queue(shop.order).add(id="new")
    result = run("queue", "cancel", "order", *chosen)
    assert result[:2] == (0, b"cancelled 2 jobs: 1 ended, 1 will end once a worker has run the handlers\n")
    assert "nothing is undone yet, because queue 'order' has no worker" in result.err
    named = "job 'o' of queue 'order' was cancelled, but has not undone its work: queue 'order' has no worker"
    assert diagnose(None, 60, None)[0].found == named
    assert b"It was cancelled, but has not undone its work" in run("queue", "show", "order", "o").out
    shop.work()
    assert (shop.books(), shop.books("new")) == (([999, -999], 0), ([], 0))
    assert "cancelled" not in diagnose(None, 60, None)[0].found


def test_no_tidy_ends_a_job_at_once(shop: Shop, run: Run) -> None:
    shop.charged()
    result = run("queue", "cancel", "order", "o", "--no-tidy", "--json")
    assert json.loads(result.out) == {"count": 1, "cancelled": ["o"], "undoing": [], "held": []}
    shop.work()
    assert shop.books() == ([999], 0)


@pytest.mark.parametrize("more", [[], ["--from-step", "ask"], ["--dry-run"]], ids=str)
def test_a_retry_skips_the_child_of_a_refunded_order(shop: Shop, run: Run, more: list[str]) -> None:
    [link] = shop.refunded().children()
    shop.is_carrier_up = False
    shop.store.queue(shop.ship).add("alone", id="alone")
    shop.work()
    shop.is_carrier_up = True

    named = run("queue", "retry", "ship", link.id, *more)
    assert (named.code, "has handled the error of 'ship'" in named.err) == (1, True)
    result = run("queue", "retry", "ship", "--dead", "--json", *more)
    assert (result.code, list(json.loads(result.out)["skipped"])) == (0, [link.id])
    assert "has handled the error of 'ship'" in result.err
    shop.work()
    assert shop.shipped == ([] if "--dry-run" in more else ["alone"])


def test_a_waiting_job_is_retried_from_a_step(shop: Shop, run: Run) -> None:
    job = shop.charged()
    result = run("queue", "retry", "order", "o", "--from-step", "price")
    assert (result.code, result.out.splitlines()[0]) == (0, b"job 'o', waiting")
    job.send(PACKED, True)
    shop.work()
    assert shop.books() == ([999], 1)


def hold(shop: Shop, *ids: str, payment: str = "charge"):
    """Add jobs that pay, and rename that step. Return the new code."""

    def release(name: str):
        @raftstate.job(name="sale")
        def sale(job: raftstate.JobContext) -> None:
            job.step(name, shop.book, job.id, 999)
            job.receive(PACKED)

        return sale

    old, new = release(payment), release("pay")
    jobs = [shop.store.queue(old).add(id=id) for id in ids]
    shop.store.work(old, until_empty=True)
    for job in jobs:
        job.send(PACKED, True)
    shop.store.work(new, until_empty=True)
    return new


def test_one_command_answers_all_jobs_that_are_held_for_one_reason(shop, run: Run, monkeypatch) -> None:
    hold(shop, "other", payment="debit")
    new = hold(shop, "a", "b")
    groups = [json.loads(line) for line in run("queue", "held", "sale", "--json").out.splitlines()]
    assert [(sorted(it["ids"]), "'charge'" in it["question"]) for it in groups] == [
        (["a", "b"], True),
        (["other"], False),
    ]
    listed = run("queue", "held", "sale", groups[0]["reason"]).out.decode().splitlines()
    answer = shlex.split(listed[-1])[3:]
    assert run("queue", "held", "sale", "--answer", "true").code == 2
    assert "is held for 'typo'" in run("queue", "held", "sale", "typo", "--answer", "true").err

    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True), stdout=sys.stdout)
    monkeypatch.setattr(changes, "sys", terminal)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: False)
    assert run(*answer).code == 1
    assert shop.store.queue(new).stats().held == 3
    assert sorted(json.loads(run(*answer, "--yes", "--json").out)["answered"]) == ["a", "b"]
    shop.store.work(new, until_empty=True)
    assert {job.id: job.status for job in shop.store.queue(new).jobs()} == {
        "a": "done",
        "b": "done",
        "other": "waiting",
    }


@pytest.mark.parametrize("chosen", [["held"], ["--status", "waiting"]], ids=str)
def test_a_cancel_says_that_it_has_skipped_a_held_job(shop: Shop, run: Run, chosen: list[str]) -> None:
    hold(shop, "held")
    result = run("queue", "cancel", "sale", *chosen)
    assert result[:2] == (1, b"cancelled 0 jobs\n")
    assert all(text in result.err for text in ("skipped 1 job on hold", "'held'", "--no-tidy"))
    assert run("queue", "cancel", "sale", *chosen, "--no-tidy")[:2] == (0, b"cancelled 1 job\n")
    assert b'raftstate_queue_warned_jobs{queue="sale"} 1.0' in run("queue", "metrics").out
