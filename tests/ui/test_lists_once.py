"""A page shows each thing once, although things move while it is read."""

from __future__ import annotations

import asyncio

import pytest

from raftstate.ui.logins import Visitor
from raftstate.ui.views import agents, queues, workflows
from tests.models.paging import after_first_page, three_jobs


@pytest.fixture
def url(tmp_path) -> str:
    return f"sqlite:///{tmp_path / 'store.db'}"


async def test_a_page_has_the_jobs_that_pass_it(store, monkeypatch):
    _, ready, _, cancelled = await three_jobs(store)
    after_first_page(monkeypatch, lambda: asyncio.gather(ready.cancel(), cancelled.retry()))
    page = await queues.jobs(Visitor(store, None))
    assert sorted(each.id for each in page.items) == ["cancelled", "delayed", "ready"]


@pytest.mark.parametrize(("state", "found"), [("", ["a"]), ("on", [])])
async def test_a_page_has_an_agent_that_moves_if_it_still_fits(store, state, found, monkeypatch):
    agent = store.agent("a", states={"on": {"stop": "off"}, "off": {}})
    await agent.declare()
    after_first_page(monkeypatch, lambda: agent.send("stop"))
    page = (await agents.agents(Visitor(store, None), state=state)).agents
    assert [each.name for each in page.items] == found


async def test_a_page_has_a_workflow_that_is_saved_meanwhile(store, monkeypatch):
    await store.workflow("a").checkpoint({})
    after_first_page(monkeypatch, lambda: store.workflow("a").checkpoint({"n": 1}))
    page = await workflows.workflows(Visitor(store, None), order="newest")
    assert [each.name for each in page.items] == ["a"]
