"""Random overlapping requests on web sessions, against a twin that does each request at the moment of its
save. And many sessions over a leader's death."""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncWebSession
from raftstate.models.base import records
from raftstate.models.web_session.rows import SessionRows
from raftstate.supervisor import LocalCluster
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.sqlite_file import ON_SQLITE

KEEP_S, WAIT_S = 1_000, 600
"""A session survives one wait without use, but not two."""


@dataclass(eq=False)
class Twin:
    """A session."""

    id: str
    values: dict[str, Any] = field(default_factory=dict)
    owner: str | None = None
    waits: int = 0


@dataclass
class Request:
    session: AsyncWebSession
    twin: Twin | None
    came_with: str | None
    was_anonymous: bool
    changes: list[tuple[str, str, int]] = field(default_factory=list)
    logs_in: bool = False

    @property
    def writes(self) -> bool:
        return bool(self.changes) or self.logs_in


def change(values: dict[str, Any], what: str, key: str, number: int) -> None:
    if what == "add":
        values[key] = values.get(key, 0) + number
    elif what == "append":
        values.setdefault(key, []).append(number % 2)
    elif what == "enter":
        values.setdefault(key, {})[number % 3] = number
    elif what == "set":
        values[key] = -number if key == "number" else [-number] if key == "list" else {9: -number}
    else:
        values.pop(key, None)


class Program:
    def __init__(self, store: raftstate.AsyncClient, seed: int) -> None:
        self.store, self.random, self.numbers = store, random.Random(seed), count(1)
        self.now_ms = 1_800_000_000_000
        self.living: list[Twin] = []
        self.ids: list[str | None] = [None]
        self.open: list[Request] = []

    async def begin(self) -> None:
        id = self.random.choice([self.random.choice(self.ids), *(twin.id for twin in self.living[-2:] * 2)])
        session = await self.store.session(id, keep=KEEP_S).__aenter__()
        twin = next((twin for twin in self.living if twin.id == id), None)
        assert (session, session.owner) == ((twin.values, twin.owner) if twin else ({}, None))
        request = Request(session, twin, id, session.owner is None)
        for key, what in (("number", "add"), ("list", "append"), ("dict", "enter")):
            what = self.random.choice([what, what, what, "set", "delete", "nothing"])
            if what != "nothing" and (what != "delete" or key in session):
                request.changes.append((what, key, next(self.numbers)))
                change(session, *request.changes[-1])
        if self.random.random() < 0.15:
            session.log_in(session.owner or self.random.choice(["ann", "bob"]))
            request.logs_in = True
        self.open.append(request)

    async def save(self) -> None:
        if not self.open:
            return
        request = self.open.pop(self.random.randrange(len(self.open)))
        session, twin = request.session, request.twin
        is_saved = await session.save()
        if twin is not None and (twin not in self.living or twin.id != request.came_with):
            if request.writes:
                assert is_saved == (request.logs_in and request.was_anonymous)
            if is_saved and request.logs_in:
                self.keep(Twin(session.id, copy.deepcopy(session), session.owner))
            return
        assert is_saved
        if twin is None and not request.writes:
            return
        twin = twin or self.keep(Twin(session.id))
        for each in request.changes:
            change(twin.values, *each)
        twin.waits = 0
        if request.logs_in:
            twin.id, twin.owner = session.id, session.owner
            self.ids.append(twin.id)

    def keep(self, twin: Twin) -> Twin:
        self.living.append(twin)
        self.ids.append(twin.id)
        return twin

    async def log_out(self) -> None:
        owner = self.random.choice(["ann", "bob"])
        ended = [await each.end() async for each in self.store.sessions(owner=owner)]
        assert ended == [True for twin in self.living if twin.owner == owner]
        self.living = [twin for twin in self.living if twin.owner != owner]

    async def wait(self) -> None:
        while self.open:
            await self.save()
        self.now_ms += WAIT_S * 1_000
        for twin in self.living:
            twin.waits += 1
        self.living = [twin for twin in self.living if twin.waits < 2]
        listed = {each.handle: (each, each.owner) async for each in self.store.sessions()}
        assert listed == {twin.id[:14]: (twin.values, twin.owner) for twin in self.living}


@pytest.fixture(
    params=[
        "embedded",
        pytest.param("three nodes", marks=[pytest.mark.slow, pytest.mark.processes]),
        pytest.param("etcd", marks=[pytest.mark.slow, pytest.mark.processes, needs_etcd]),
        pytest.param("postgres", marks=ON_POSTGRES),
        pytest.param("sqlite", marks=ON_SQLITE),
    ]
)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "embedded":
        yield f"embedded:{tmp_path}"
    elif request.param == "sqlite":
        yield f"sqlite:///{tmp_path}/state.db"
    elif request.param == "postgres":
        yield request.getfixturevalue("postgres").new_url()
    elif request.param == "etcd":
        with EtcdServer(tmp_path) as etcd:
            yield etcd.url
    else:
        with LocalCluster(tmp_path, nodes=3, port=0) as cluster:
            cluster.wait_for_leader()
            yield cluster.url


@pytest.mark.gate
async def test_random_requests_do_what_the_twin_does(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with raftstate.connect_async(url, timeout=60) as store:
        program = Program(store, seed=1)
        monkeypatch.setattr(records, "now_ms", lambda: program.now_ms)
        steps = [program.begin, program.save, program.log_out, program.wait]
        for step in program.random.choices(steps, [20, 14, 1, 1], k=500):
            await step()
        await program.wait()
        await program.wait()
        await store.upkeep()
        assert (await store.range(prefix="\x07web session")).kvs == ()


@pytest.mark.prove
@pytest.mark.processes
@pytest.mark.timeout(3_600)
async def test_none_of_100_000_sessions_ends_early_over_a_leader_s_death(tmp_path: Path) -> None:
    size, callers = 100_000, 200
    ids: dict[int, str] = {}

    async def create(numbers: range) -> None:
        for number in numbers:
            async with store.session(keep=7_200) as session:
                session["n"] = number
            ids[number] = session.id
            if len(ids) == size // 2:
                cluster.kill(leader)

    async def check(numbers: range) -> None:
        for number in numbers:
            assert await store.session(ids[number]).__aenter__() == {"n": number}

    shares = [range(first, size, callers) for first in range(callers)]
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster:
        leader = cluster.wait_for_leader()
        async with raftstate.connect_async(cluster.url, timeout=300) as store:
            await asyncio.gather(*map(create, shares))
            assert cluster.wait_for_leader() != leader
            assert (await store.upkeep())["sessions"] == 0
            await asyncio.gather(*map(check, shares))
            assert (await store.range(*SessionRows(store, None).span("until"), limit=1)).count == size
