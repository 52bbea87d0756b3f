"""Random programs on agents, against a plain twin in memory; and real workers that are killed."""

from __future__ import annotations

import asyncio
import copy
import random
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field

import pytest

import raftstate
from raftstate.errors import ConflictError, InvalidArgumentError, OutOfRangeError
from tests.models import engines
from tests.models.queue import queues

clock, shared_url = queues.clock, engines.shared_url

STATES = {
    "idle": {"work": "busy", "take over": "busy"},
    "busy": {"note": "busy", "ask": "asks", "hand over": "idle"},
    "asks": {"answer": "busy", "hand over": "idle", "take over": "asks"},
}
OWNERS, KEEP_S = {"a": "ann", "b": "ann", "c": None}, {"a": None, "b": 100, "c": 250}


@dataclass
class Data:
    x: int = 0
    y: int = 0


@dataclass
class Plain:
    changed_s: float
    path: list = field(default_factory=lambda: [("idle", None)])
    """The states and data that `back` goes through. The last are the current ones."""
    history: list = field(default_factory=list)
    paths: dict = field(default_factory=lambda: {0: [("idle", None)]})
    ids: set = field(default_factory=set)
    spent: Counter = field(default_factory=Counter)

    @property
    def state(self):
        return self.path[-1][0]

    def after(self, event, data):
        if event not in STATES[self.state]:
            raise ConflictError("refused")
        if data is not None and not all(isinstance(each, int) for each in data.values()):
            raise InvalidArgumentError("invalid")
        old = self.path[-1][1]
        return [
            *self.path,
            (STATES[self.state][event], old if data is None else {"x": 0, "y": 0} | (old or {}) | data),
        ]

    def accept(self, event, path, now_s):
        self.spent[self.state] += now_s - self.changed_s
        self.history.append((event, self.state, *path[-1], False))
        self.path = self.paths[len(self.history)] = path
        self.changed_s = now_s


class Twin:
    """What agents and one conversation do, without a store."""

    def __init__(self):
        self.agents, self.assigned = {}, None

    def do(self, now_s, name, call, argument, data, id):
        """Return whether the call did something, or the type of its error."""
        agent = self.agents.get(name) or Plain(now_s)
        event = {"send": argument, "hand_over": "hand over", "back": "back"}[call]
        if id in agent.ids:
            return False
        try:
            if call == "back":
                path = agent.path[:-1] if argument is None else agent.paths.get(argument)
                if not path:
                    return OutOfRangeError
            elif call == "send":
                path = agent.after(event, data)
            else:
                if self.assigned not in (None, name):
                    raise ConflictError("refused")
                path, other = agent.after(event, None), self.agents.get(argument) or Plain(now_s)
                other.accept("take over", other.after("take over", data), now_s)
                self.agents[argument], self.assigned = other, argument
        except (ConflictError, InvalidArgumentError) as error:
            agent.history.append((event, agent.state, agent.state, None, True))
            self.agents[name] = agent
            return type(error)
        agent.accept(event, path, now_s)
        agent.ids |= {id} - {None}
        self.agents[name] = agent
        return True


class Program:
    def __init__(self, store, clock, seed):
        self.store, self.clock, self.draw, self.twin = store, clock, random.Random(seed), Twin()
        self.chat = store.conversation(f"chat {seed}")
        self.outcomes = Counter()

    def open(self, store, name):
        return store.agent(name, states=STATES, type=Data, owner=OWNERS[name], keep=KEEP_S[name])

    def drawn(self):
        choice = self.draw.choice
        name, call = choice("abc"), choice(["send"] * 4 + ["hand_over"] * 2 + ["back"])
        if call == "hand_over" and self.draw.random() < 0.7:
            name = self.twin.assigned or name
        argument = {
            "send": choice(["work", "work", "note", "ask", "answer"]),
            "hand_over": choice([each for each in "abc" if each != name]),
            "back": choice([None, None, self.draw.randrange(8)]),
        }[call]
        data = choice([None, {"x": self.draw.randrange(99)}, {"y": self.draw.randrange(99)}, {"y": "text"}])
        return name, call, argument, data, choice([None, None, *"pqr"])

    async def do(self, store, name, call, argument, data, id):
        agent = self.open(store, name)
        try:
            if call == "hand_over":
                done = await agent.hand_over(self.open(store, argument), context=self.chat, data=data, id=id)
            else:
                done = await (
                    agent.send(argument, data, id=id) if call == "send" else agent.back(argument, id=id)
                )
        except OutOfRangeError:  # also its subclass, for a position that doesn't exist
            return OutOfRangeError
        except (ConflictError, InvalidArgumentError) as error:
            return type(error)
        return done.new

    async def step(self):
        twin, now_s, kind = self.twin, self.clock.now_s, self.draw.random()
        if kind < 0.7:
            call = self.drawn()
            outcome = await self.do(self.store, *call)
            assert outcome == twin.do(now_s, *call), call
            self.outcomes[call[1], outcome] += 1
        elif kind < 0.85:
            await self.together([self.drawn() for _ in range(3)], fails=self.draw.random() < 0.3)
        elif kind < 0.88:
            name = self.draw.choice("abc")
            assert await self.store.agent(name).delete() == (twin.agents.pop(name, None) is not None)
        else:
            now_s = self.clock.now_s = now_s + self.draw.choice([10, 60])
            twin.agents = {
                name: each
                for name, each in twin.agents.items()
                if each.changed_s + (KEEP_S[name] or 1e9) > now_s
            }
            if self.draw.random() < 0.3:
                await self.store.upkeep()
        await self.compare()

    async def together(self, calls, fails):
        twin = copy.deepcopy(self.twin)

        async def all_of(t):
            assert [await self.do(t, *call) for call in calls] == expected
            if fails:
                raise KeyError

        expected = [twin.do(self.clock.now_s, *call) for call in calls]
        if fails:
            with pytest.raises(KeyError):
                await self.store.together(all_of)
        else:
            await self.store.together(all_of)
            self.twin = twin

    async def compare(self):
        choice, plains = self.draw.choice, self.twin.agents
        state, idle, owner = choice([None, *STATES]), choice([None, 0, 60]), choice([None, "ann"])
        found = [each.listed async for each in self.store.agents(state=state, idle=idle, owner=owner)]
        assert [(each.changed_at.timestamp(), each.name, each.state, each.data) for each in found] == sorted(
            (each.changed_s, name, *each.path[-1])
            for name, each in plains.items()
            if state in (None, each.state)
            and owner in (None, OWNERS[name])
            and each.changed_s <= self.clock.now_s - (idle or 0)
        )
        name = choice("abc")
        history = await self.store.agent(name).history(limit=9_999)
        told = [(each.event, each.source, each.target, each.data, each.error is not None) for each in history]
        assert told == (plains[name].history if name in plains else [])
        assert await self.chat.assigned() == self.twin.assigned
        stats, events = await self.store.agent_stats(), [e for each in plains.values() for e in each.history]
        assert stats.transitions == Counter((e[1], e[0], e[2]) for e in events if not e[-1])
        assert stats.refused + stats.invalid == sum(e[-1] for e in events)
        spent = Counter({state: each.seconds for state, each in stats.states.items()})
        assert spent == sum((each.spent for each in plains.values()), Counter())


@pytest.mark.gate
@engines.with_seeds
async def test_agents_do_what_their_twin_does(shared_url, seeds, clock):
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        for seed in seeds:
            program = Program(store, clock, seed)
            await program.chat.append("hello")
            for _ in range(120):
                await program.step()
            assert len(program.outcomes) >= 7
            for name in "abc":
                await store.agent(name).delete()
            assert (await store.range(prefix=b"\x07agent\x00")).kvs == ()


RING = {"free": {"take over": "holds"}, "holds": {"hand over": "free"}}
WORKER = """
import sys, raftstate
with raftstate.connect(sys.argv[1], timeout=60) as store:
    while True:
        [agent, *_] = [*store.agents(state="holds"), None]
        if agent is not None:
            turn = agent.listed.data["turn"] + 1
            if agent.name == f"ring {(turn - 1) % 3}":
                agent.hand_over(f"ring {turn % 3}", context="ring", data={"turn": turn}, id=str(turn))
                print(turn, flush=True)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("shared_url", ["three nodes"], indirect=True)
async def test_two_processes_that_hand_over_and_are_killed_leave_one_holder(shared_url):
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        await store.conversation("ring").append("hello")
        ring = [store.agent(f"ring {number}", states=RING) for number in range(3)]
        for agent in ring:
            await agent.declare()
        await ring[0].send("take over", {"turn": 0})

        def run_and_kill(turns):
            with subprocess.Popen(
                [sys.executable, "-c", WORKER, shared_url], stdout=subprocess.PIPE
            ) as worker:
                try:
                    return max(int(worker.stdout.readline()) for _ in range(turns))
                finally:
                    worker.kill()

        async def look(t):
            [holder] = [each async for each in t.agents(state="holds")]
            assert holder.listed.context == "ring"
            assert await t.conversation("ring").assigned() == holder.name
            taken = [
                each.sent["turn"]
                for agent in ring
                for each in await t.agent(agent.name).history()
                if each.sent
            ]
            assert sorted(taken) == [*range(holder.listed.data["turn"] + 1)]
            return len(taken) - 1

        for _ in range(2):
            told = await asyncio.gather(*(asyncio.to_thread(run_and_kill, turns) for turns in (8, 13)))
            assert await store.together(look) >= max(told)
