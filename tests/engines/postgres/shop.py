"""A shop with orders and jobs, on a database that can fail."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Any

import pytest

import raftstate
from raftstate.models.base.outages import OUTAGES
from tests.engines.postgres.operating import follow
from tests.support.line import Line
from tests.support.postgres_server import PostgresServer
from tests.support.waiting import until

psycopg = pytest.importorskip("psycopg")
# An idle backend of PgBouncer keeps the name of its last client.
_BACKENDS = """
    select application_name, count(*) from pg_stat_activity
    where application_name ~ '^direct' or application_name ~ '^pooled' and state <> 'idle' group by 1
"""


class Database:
    """A primary and its synchronous standby behind one address, and the faults."""

    def __init__(self, servers: ExitStack, seed: int, *, has_standby: bool = True) -> None:
        self._servers = servers
        self._draw = random.Random(seed)
        self.primary = servers.enter_context(PostgresServer())
        self.primary.sql("create table orders (id int primary key)")
        if has_standby:
            self.primary.configure("synchronous_standby_names", "*")
            self._standby = follow(self.primary, 0, servers)
        self.address = Line(self.primary.port)
        self.lines: list[Line] = []
        """The connections of the store's clients."""

    def url(self, address: str) -> str:
        return f"postgresql://app:{self.primary.password}@{address}/app"

    async def suffer(self, *, everything: bool) -> None:
        faults = self._draw.sample([self._lock, self._silence, self._promote], 3 if everything else 2)
        async with asyncio.TaskGroup() as tasks:
            for fault in faults:
                tasks.create_task(fault())
                await asyncio.sleep(self._draw.uniform(0, 5))

    async def _lock(self) -> None:
        table = self._draw.choice(["log", "keys", "meta", "sessions", "confirmed", "leases"])
        sql = f"lock table raftstate.{table}; select pg_sleep(8)"
        with suppress(psycopg.OperationalError):  # a promotion or a deadlock ends it early
            await asyncio.to_thread(self.primary.sql, sql)

    async def _silence(self) -> None:
        for line in self.lines:
            line.cut()

    async def _promote(self) -> None:
        await asyncio.to_thread(self.primary.kill)
        self.address.port = self._standby.port
        await asyncio.sleep(2.5)  # clients reach a standby first
        await asyncio.to_thread(self._standby.promote)
        self.primary = self._standby
        self._standby = await asyncio.to_thread(follow, self.primary, 0, self._servers)


class Shop:
    """Takes orders, runs their jobs, and counts backends. `errors`: further ones that may fail an order."""

    def __init__(self, *errors: type[Exception]) -> None:
        self._errors = psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction, *OUTAGES, *errors
        self.acknowledged: set[int] = set()
        self.runs: Counter[int] = Counter()
        self.backends: Counter[str] = Counter()
        self.is_open = True
        self._ids = itertools.count()

    async def take_orders(self, store: raftstate.AsyncClient, url: str) -> None:
        while self.is_open:
            with suppress(*self._errors):
                await self._order(store, url, next(self._ids))
            await asyncio.sleep(0.2)

    async def _order(self, store: raftstate.AsyncClient, url: str, id: int) -> None:
        app = await psycopg.AsyncConnection.connect(url, prepare_threshold=None)
        try:
            await app.execute("insert into orders values (%s)", [id])
            await store.together(lambda t: t.queue("mail").add(id), connection=app)
            if id % 5:
                await app.commit()
                self.acknowledged.add(id)
            else:
                await app.rollback()
        finally:
            await app.close()

    async def mail(self, job: Any) -> None:
        self.runs[job.data] += 1

    async def count_backends(self, database: Database) -> None:
        while self.is_open:
            with suppress(psycopg.OperationalError):  # the primary is dead
                self.backends |= Counter(dict(await asyncio.to_thread(database.primary.sql, _BACKENDS)))
            await asyncio.sleep(0.2)

    async def advance(self) -> None:
        wanted = len(self.runs) + 10
        await asyncio.to_thread(until, lambda: len(self.runs) >= wanted, "jobs run")


async def start_clients(
    database: Database, stack: AsyncExitStack, options: str = ""
) -> list[tuple[raftstate.AsyncClient, str]]:
    """Return four clients, each with the URL for its application's own connections."""
    direct = int((await stack.enter_async_context(database.address.open())).rpartition(":")[2])
    pooled = await asyncio.to_thread(stack.enter_context, database.primary.pgbouncer(direct, pool_size=20))
    clients = []
    for number, (name, port) in enumerate([("direct", direct), ("pooled", pooled)] * 2):
        database.lines.append(Line(port))
        url = database.url(await stack.enter_async_context(database.lines[-1].open()))
        store = await stack.enter_async_context(
            raftstate.connect_async(f"{url}?application_name={name}{number}{options}")
        )
        await store.put("started", b"", timeout=60)
        clients.append((store, database.url(f"127.0.0.1:{port}") + "?application_name=shop"))
    return clients
