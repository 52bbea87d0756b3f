"""The web UI and the JSON API refund a cancelled order, and don't revive it."""

from __future__ import annotations

import pytest

import raftstate
from tests.models.queue.retry.shop import Shop
from tests.ui.serving import TIMEOUT_S, serving

pytestmark = [pytest.mark.processes, pytest.mark.gate]


@pytest.fixture
def url(tmp_path) -> str:
    return f"sqlite:///{tmp_path}/state.db"


@pytest.fixture
def shop(url):
    with raftstate.connect(url, timeout=TIMEOUT_S) as store:
        yield Shop(store, "call")


@pytest.fixture
def server(url, shop):
    with serving(url, "--timeout", TIMEOUT_S) as server:
        yield server


def test_a_cancel_refunds_unless_the_job_is_ended_at_once(shop, server):
    shop.charged("o")
    shop.charged("stopped")
    page = server.ask("/job", queue="order", id="o").text
    assert all(text in page for text in ("Cancel job…", "End at once…", "tidy=false", "from_step=price"))
    assert "not refunded" in server.ask("/do/job/cancel", queue="order", id="o", tidy="false").text
    assert server.post("job/cancel", queue="order", id="o").json["what"] == "cancelled the job"
    assert server.post("job/cancel", queue="order", id="stopped", tidy=False).status == 200
    assert [it["kind"] for it in server.get("job", queue="order", id="o")["hints"]] == ["cancel"]
    shop.work()
    assert (shop.books("o"), shop.books("stopped")) == (([999, -999], 0), ([999], 0))

    refusal = server.post("job/retry", queue="order", id="o").json
    assert (refusal["status"], refusal["field"]) == (409, "undone")
    assert "may have undone" in server.ask("/do/job/retry", queue="order", id="o").text


@pytest.mark.parametrize("action", ["queue/retry", "queue/retry/like"])
def test_a_retry_of_many_says_that_it_has_skipped_some(shop, server, action):
    [link] = shop.refunded().children()
    which = {"queue": "ship"} | ({"like": link.id} if action.endswith("like") else {})
    assert "may have been undone" in server.ask(f"/do/{action}", **which).text
    assert "no job was retried" in server.post(action, **which).json["message"]
    shop.is_carrier_up = False
    shop.store.queue(shop.ship).add("alone")
    shop.work()
    shop.is_carrier_up = True
    assert "but skipped 1 job whose work" in server.post(action, **which).json["what"]
    shop.work()
    assert shop.shipped == ["alone"]
