"""Home, lists and a job's page show held jobs, and the warnings of cancels."""

from __future__ import annotations

from html import unescape

import pytest

import raftstate
from raftstate.models.base.change import Change
from raftstate.protocol.operations import Put
from tests.models.queue.concerns import REASON, WARNING, add_held, add_warned, order
from tests.ui.serving import TIMEOUT_S, serving, whole

pytestmark = [pytest.mark.processes, pytest.mark.gate]


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> str:
    url = f"sqlite:///{tmp_path_factory.mktemp('concerns')}/state.db"
    with raftstate.connect(url, timeout=TIMEOUT_S) as store:
        for number in range(6):
            store.queue(order).add(id=f"asks {number}")
        warned, retried = add_warned(store), add_warned(store, "retried")
        rows = warned._async._rows
        retried.refresh()
        left_behind = Put(rows.key("warned", -retried._async._record.until_ms, "retried"), b"")
        retried.retry()
        retried.cancel(tidy=False)
        store._run(rows.commit(Change((), (left_behind,))))
        add_held(store, "held")
    return url


@pytest.fixture(scope="module")
def server(url):
    with serving(url, "--timeout", TIMEOUT_S) as server:
        yield server


def test_home_lists_held_jobs_and_warnings_apart_from_questions(server):
    needed = server.home()["contents"]["attention"]
    assert [(it["id"], it["held"]) for it in needed["held"]] == [("held", REASON)]
    assert [(it["id"], it["warning"]) for it in needed["warned"]] == [("warned", WARNING)]
    assert [it["job"]["id"] for it in needed["questions"]] == [f"asks {number}" for number in range(5)]
    assert (needed["hints"], needed["more"]) == ([], ["questions"])
    page = server.ask("/").text
    assert "<audit>" not in page
    assert all(text in unescape(page) for text in (REASON, WARNING, "Roll back the deploy"))
    assert ("Answer true…" in page, "Answer false…" in page) == (True, True)


def test_lists_can_be_narrowed_to_them(server):
    for concern, id in (("held", "held"), ("warning", "warned")):
        assert whole(server, "jobs", "id", concern=concern) == [id]
        assert f'title="{id}"' in server.ask("/jobs", concern=concern).text
    assert "concern=held" in server.ask("/jobs", queue="invoices").text


@pytest.mark.parametrize(
    ("queue", "id", "kind", "text"),
    [("invoices", "held", "held", REASON), ("orders", "warned", "warning", WARNING)],
)
def test_a_job_s_page_has_the_text_at_the_top_and_in_the_picture(server, queue, id, kind, text):
    job = server.get("job", queue=queue, id=id)
    assert job[kind] == text
    tracks = [it for it in job["picture"]["tracks"] if it["kind"] == kind]
    assert [text[1:-1] in it["bars"][0]["error"] for it in tracks] == [True]
    top, picture = unescape(server.ask("/job", queue=queue, id=id).text).split('class="card run"')
    assert (top.count(text[1:-1]), text[1:-1] in picture) == (1, True)
    assert kind in server.get("openapi.json")["components"]["schemas"]["Track"]["properties"]["kind"]["enum"]
