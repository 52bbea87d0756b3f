"""Tests of `run_agent` that hold for both frameworks. A framework's class inherits them, and adds its own."""

from __future__ import annotations

import asyncio
import json
from secrets import token_hex

import pytest

import raftstate
from raftstate.models.base.log import log
from raftstate.models.base.tuples import pack, unpack
from raftstate.testing import JobDriver
from tests.integrations.dialogues.comparison import job_for, play, warnings_of
from tests.integrations.dialogues.provider import Provider, call

PILLS = "Take both pills only if your doctor agrees."
PAY = [call("pay", cents=5)]
each_api = pytest.mark.parametrize("api", ["chat", "responses"])
each_history = pytest.mark.parametrize("history", ["chat", "framework"])


async def notes_of_calls(store):
    rows = store.scan(prefix=pack(("conversation notes",)))
    return [row async for row in rows if unpack(row.key)[3] == "calls"]


async def texts(store):
    return [each.content["content"] for each in await store.conversation("chat").messages()]


@pytest.mark.gate
class BothFrameworks:
    """A subclass has `agent(provider, api, name, pay, approves, is_offered)` and `run`."""

    def reply(self, provider, api="chat", *, result="paid", retries=0, history="chat", **tool):
        """Return a job whose agent has the tool `pay`. The model's name is new, and so is its server."""
        self.paid = []

        async def pay(cents: int) -> str:
            self.paid.append(cents)
            return result

        agent = self.agent(provider, api, token_hex(4), pay, **tool)
        return job_for(
            lambda job, text, chat: self.run(job, agent, text, chat=chat, history=history), retries=retries
        )

    @each_api
    async def test_a_stream_without_an_end_mark_is_asked_for_again_without_a_stream(self, async_store, api):
        with Provider(["Hello."], [PILLS]) as provider:
            provider.cut, reply = {2}, self.reply(provider, api)
            jobs = [await play(async_store, reply, each) for each in ("Hi", "Both?", "Bye")]
        assert provider.streamed == [True, True, False, True]
        assert await texts(async_store) == ["Hi", "Hello.", "Both?", PILLS, "Bye", "Done."]
        shown = ""
        async for event in jobs[1].events():
            shown = {"reset": "", "token": f"{shown}{event.data}"}.get(event.kind, shown)
        assert shown == PILLS
        assert ["without an end mark" in each for each in await warnings_of(jobs[1])] == [True]

    @each_api
    async def test_a_server_without_end_marks_is_paid_twice_only_once(self, async_store, api):
        with Provider(PAY, PAY, [PILLS]) as provider:
            provider.has_end_marks = False
            await play(async_store, self.reply(provider, api), "Both?")
        assert (provider.streamed, self.paid) == ([True, False, False, False], [5, 5])
        assert await texts(async_store) == ["Both?", PILLS]

    @pytest.mark.parametrize("option", ["stream", "stream_options"])
    async def test_a_server_may_refuse_streams_or_their_usage(self, async_store, option):
        with Provider(PAY, PAY) as provider:
            provider.refused = option
            job = await play(async_store, self.reply(provider), "Pay.")
        assert (job.status, self.paid) == ("done", [5, 5])
        assert not any(each.get(option) for each in provider.bodies[-3:])
        assert len(provider.bodies) <= 5

    async def test_an_approved_call_that_a_replay_leaves_out_fails_the_job(self, async_store):
        offers = [True]
        with Provider(PAY) as provider:
            reply = self.reply(provider, approves=True, is_offered=lambda: offers[-1])
            job = await async_store.queue(reply).add("Pay.")
            await JobDriver().run_async(async_store, reply)
            offers.append(False)
            await job.send("approve pay call_0_0", True)
            await JobDriver().run_async(async_store, reply)
            await job.refresh()
            assert (job.status, self.paid, len(provider.bodies)) == ("dead", [], 1)
            assert "has approved 'pay call_0_0'" in job.error

            offers.append(True)
            await job.retry()
            await JobDriver().run_async(async_store, reply)
            await job.refresh()
        assert (job.status, self.paid, len(provider.bodies)) == ("done", [5], 2)

    async def test_a_turn_that_is_too_large_keeps_its_answer_and_warns(self, async_store, monkeypatch):
        monkeypatch.setattr(log, "ENTRY_BYTES_MAX", 5_000)
        with Provider(PAY, ["Paid."]) as provider:
            reply = self.reply(provider, result="x" * 5_000)
            job = await play(async_store, reply, "Pay.")
            await play(async_store, reply, "Thanks.")
        assert await texts(async_store) == ["Pay.", "Paid.", "Thanks.", "Done."]
        assert [each["content"] for each in provider.bodies[-1]["messages"]] == ["Pay.", "Paid.", "Thanks."]
        assert ["too large" in each for each in await warnings_of(job)] == [True]

    @each_history
    async def test_a_retry_finishes_a_stopped_turn_and_the_next_turn_sees_it_once(self, async_store, history):
        with Provider(PAY, 403, 403, ["Paid."]) as provider:
            reply = self.reply(provider, retries=2, history=history)
            await play(async_store, reply, "Pay.")
            await play(async_store, reply, "Thanks.")
        assert (await texts(async_store), self.paid) == (["Pay.", "", "Paid.", "Thanks.", "Done."], [5])
        roles = [each["role"] for each in provider.bodies[-1]["messages"]]
        assert roles == ["user", "assistant", "tool", "assistant", "user"]

    @each_history
    @each_api
    async def test_the_next_turn_sees_what_a_dead_turn_has_done(self, async_store, history, api):
        with Provider(PAY, 403) as provider:
            reply = self.reply(provider, api, history=history)
            assert (await play(async_store, reply, "Pay.")).status == "dead"
            assert (await play(async_store, reply, "Again.")).status == "done"
        assert json.dumps(provider.bodies[-1]).count('"paid"') == 1
        assert await notes_of_calls(async_store) == []

    @each_history
    async def test_the_next_turn_sees_the_calls_of_a_turn_that_has_timed_out(self, async_store, history):
        async def pay(cents: int) -> str:
            await asyncio.sleep(3_600 if cents == 6 else 0)
            return "paid"

        with Provider([call("pay", cents=5), call("pay", cents=6)]) as provider:
            agent = self.agent(provider, "chat", token_hex(4), pay)

            @raftstate.job(retries=0, timeout=3)
            async def reply(job: raftstate.AsyncJobContext, text: str) -> None:
                await self.run(job, agent, text, chat=job.store.conversation("chat"), history=history)

            for text in ("Pay.", "Again."):
                await async_store.queue(reply).add(text)
                await async_store.work(reply, until_empty=True)
        results = [each["content"] for each in provider.bodies[-1]["messages"] if each["role"] == "tool"]
        assert (len(results), results.count("paid")) == (2, 1)

    async def test_another_job_that_answers_the_same_message_sees_the_calls(self, async_store):
        with Provider(PAY, 403) as provider:
            agent = self.agent(provider, "chat", token_hex(4), _pay)
            reply = job_for(lambda job, text, chat: self.run(job, agent, text, chat=chat, message_id=text))
            for text in ("Pay.", "Pay.", "Thanks."):
                await play(async_store, reply, text)
                assert json.dumps(provider.bodies[-1]).count('"paid"') == 1

    async def test_a_turn_that_still_waits_is_not_taken_for_stopped(self, async_store):
        with Provider(PAY, PAY) as provider:
            reply = self.reply(provider, approves=True)
            job = await async_store.queue(reply).add("Pay.")
            await JobDriver().run_async(async_store, reply)
            await job.send("approve pay call_0_0", True)
            await JobDriver().run_async(async_store, reply)
            await play(async_store, reply, "Hello?")
            await job.send("approve pay call_1_0", True)
            await JobDriver().run_async(async_store, reply)
        assert "" not in await texts(async_store)
        assert await notes_of_calls(async_store) == []

    @each_history
    @pytest.mark.parametrize("tidy", [True, False])
    async def test_the_next_turn_sees_what_a_cancelled_turn_has_done(self, async_store, history, tidy):
        with Provider(PAY, PAY) as provider:
            reply = self.reply(provider, approves=True, history=history)
            job = await async_store.queue(reply).add("Pay.")
            await JobDriver().run_async(async_store, reply)
            await job.send("approve pay call_0_0", True)
            await JobDriver().run_async(async_store, reply)
            await job.cancel(tidy=tidy)
            await JobDriver().run_async(async_store, reply)
            await job.refresh()
            assert (job.status, await warnings_of(job)) == ("cancelled", [])
            assert (await play(async_store, reply, "Again.")).status == "done"
        assert [each["content"] for each in provider.bodies[-1]["messages"]].count("paid") == 1
        assert await notes_of_calls(async_store) == []

    @pytest.mark.parametrize("options", [{"history": "all"}, {"history": "framework", "chat": None}])
    async def test_a_wrong_history_is_refused(self, async_store, options):
        with Provider() as provider:
            agent = self.agent(provider, "chat", "m", _pay)
            reply = job_for(lambda job, text, chat: self.run(job, agent, text, **{"chat": chat} | options))
            job = await play(async_store, reply, "Hi")
        assert ('history must be "chat"' in job.error, provider.bodies) == (True, [])

    async def test_an_approval_warns_once_of_an_mcp_server_over_stdio(self, async_store, tmp_path):
        script = tmp_path / "server.py"
        script.write_text("from mcp.server import MCPServer\nMCPServer('browser').run()")
        with Provider(PAY, PAY) as provider:
            async with self.stdio_server(script) as servers:
                job = await play(async_store, self.reply(provider, approves=True, servers=servers), "Pay.")
        assert (job.status, self.paid) == ("done", [5, 5])
        assert ["'browser' runs over stdio" in each for each in await warnings_of(job)] == [True]


async def _pay(cents: int) -> str:
    return "paid"
