"""The commands for agents."""

from __future__ import annotations

import json
from dataclasses import dataclass

import pytest
from prometheus_client.parser import text_string_to_metric_families

import raftstate
from tests.models.queue import queues

clock = queues.clock

STATES = {"idle": {"invoice": "busy"}, "busy": {"paid": "idle"}}


@dataclass
class Case:
    number: int


def test_an_operator_finds_a_stuck_agent_and_steps_in(tmp_path, run, monkeypatch, clock):
    def lines(*arguments):
        return [json.loads(line) for line in run("agent", *arguments, "--json").out.splitlines()]

    def words(*arguments):
        return " ".join(run("agent", *arguments).out.decode().split())

    monkeypatch.setenv("RAFTSTATE_URL", f"embedded:{tmp_path / 'store'}")
    with raftstate.connect(timeout=60) as store:
        store.agent("a[b]", states=STATES, type=Case, owner="ann").send("invoice", {"number": 7})
        store.agent("b", states=STATES).declare()
        store.conversation("chat").append("hello")
    clock.now_s += 7_200
    [found] = lines("list", "--state", "busy", "--idle", "2h")
    assert (found["name"], found["data"], found["events"]) == ("a[b]", {"number": 7}, ["paid"])
    refused = run("agent", "send", "a[b]", "paid", "--data", '{"number": "x"}')
    assert (refused.code, "does not fit the agent's schema" in refused.err) == (2, True)
    assert words("send", "a[b]", "paid", "--by", "bob", "--why", "by phone") == "paid: busy -> idle"
    assert run("agent", "send", "a[b]", "paid").code == 1
    assert words("back", "a[b]", "1") == "back: idle -> busy"
    assert lines("hand-over", "a[b]", "b", "--context", "chat", "--event", "invoice")[0]["other"] == "b"
    assert "paid busy -> idle 2 h bob by phone" in words("history", "a[b]")
    assert "state busy context chat" in words("show", "b")
    assert 'a[b] busy 0 ms ann {"number": 7}' in words("list")
    assert "class s1 current" in words("draw", "b")
    assert words("stats").endswith("idle invoice busy 2 refused: 1 by a state, 1 by a type")
    assert lines("stats", "b")[0]["transitions"] == [
        {"source": "idle", "event": "invoice", "target": "busy", "count": 1}
    ]
    assert {
        'raftstate_agents{state="busy"} 2.0',
        'raftstate_agent_state_seconds{state="busy"} 7200.0',
        'raftstate_agent_transitions{event="paid",source="busy",target="idle"} 1.0',
        'raftstate_agent_refusals{by="type"} 1.0',
    } <= {*run("agent", "metrics").out.decode().splitlines()}
    assert lines("delete", "b") == [{"deleted": "b"}]
    unknown = run("agent", "hand-over", "a[b]", "b")
    assert (unknown.code, "there is no agent 'b'" in unknown.err) == (1, True)


@pytest.mark.slow
def test_odd_names_stay_text(tmp_path, run, monkeypatch):
    odd = 'a"\\\n[/b]\x1b[2J'
    monkeypatch.setenv("RAFTSTATE_URL", f"embedded:{tmp_path / 'store'}")
    with raftstate.connect(timeout=60) as store:
        agent = store.agent(odd, states={odd: {odd: odd}}, owner=odd)
        agent.send(odd, {odd: b"\xff", 1: odd, b"\xff": None}, by=odd, why=odd)
    for command in ("list",), ("stats",), ("show", odd), ("history", odd), ("draw", odd):
        done = run("agent", *command)
        assert (done.code, b"\x1b[2J" in done.out) == (0, False)
        assert json.loads(run("agent", *command, "--json").out)
    families = text_string_to_metric_families(run("agent", "metrics").out.decode())
    assert next(families).samples[0].labels == {"state": r'a"\\\n[/b]\x1b[2J'}
