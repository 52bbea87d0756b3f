"""The commands that cancel, retry and answer jobs keep the books right, and say what they have done."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.admin.doctor.jobs import diagnose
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
