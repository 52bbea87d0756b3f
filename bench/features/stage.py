"""The servers, stores and data on which features are timed. Each is made at its first use."""

from __future__ import annotations

import asyncio
import itertools
import random
import sqlite3
import tempfile
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack, closing
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Literal, TypeVar

import uvloop

import raftstate
from bench.processes import servers
from bench.systems import etcd, redis
from chaos.postgres_server import Postgres
from raftstate.supervisor import LocalCluster, free_ports

T = TypeVar("T")
Engine = Literal["nodes", "folder", "sqlite", "postgres"]

TIMEOUT_S = 120
_CALLERS = 200
"""How many calls fill a store at once, so that they share commits."""
_WARMING_PUTS = 12
"""After ten calls in a row, a client moves to the leader."""
_WORDS = 20_000


class Servers(ExitStack):
    """What all stages of a process share: a folder, an event loop, and one server of each kind."""

    def __init__(self) -> None:
        super().__init__()
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-")))
        self._folder.chmod(0o711)  # PostgreSQL may run as another user
        self._numbers = itertools.count()
        self._loop = self.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop)).get_loop()

    def run(self, work: Awaitable[T]) -> T:
        """Await something on this thread's event loop."""
        return self._loop.run_until_complete(work)

    def new_name(self) -> str:
        """Return a name that nothing has yet."""
        return f"n{next(self._numbers)}"

    def new_folder(self) -> Path:
        """Return an empty folder."""
        folder = self._folder / self.new_name()
        folder.mkdir()
        return folder

    def new_url(self, engine: Engine) -> str:
        """Return the URL of an empty store. But there is only one cluster, which keeps its data."""
        match engine:
            case "nodes":
                return self._cluster.url
            case "folder":
                return f"embedded:{self.new_folder()}"
            case "sqlite":
                return f"sqlite:///{self.new_folder()}/store.db"
            case "postgres":
                return f"{self.postgres.admin_url}?schema={self.new_name()}"

    @cached_property
    def _cluster(self) -> LocalCluster:
        cluster = self.enter_context(LocalCluster(self.new_folder(), nodes=3, port=0))
        cluster.wait_for_leader(timeout_s=TIMEOUT_S)
        return cluster

    @cached_property
    def postgres(self) -> Postgres:
        """One PostgreSQL that syncs each commit."""
        return self.enter_context(Postgres(self.new_folder(), fsync="on", synchronous_commit="on"))

    @cached_property
    def etcd_address(self) -> str:
        """The address of the leader of three members of etcd."""
        running = etcd.start(self.new_folder())
        members = self.run(running.__aenter__())
        self.callback(lambda: self.run(running.__aexit__(None, None, None)))
        return members.address

    @cached_property
    def redis_url(self) -> str:
        """The URL of one Redis that syncs each write."""
        from redis import ConnectionError as NotConnectedError
        from redis import Redis
        from redis.backoff import ConstantBackoff
        from redis.retry import Retry

        folder = self.new_folder()
        [port] = free_ports(1)
        self.enter_context(servers({"redis": redis.command(folder / "data", port, port)}, folder))
        with Redis("127.0.0.1", port) as client:
            patient = Retry(ConstantBackoff(0.1), 10 * TIMEOUT_S, (NotConnectedError,))
            patient.call_with_retry(client.ping, lambda _: None)
        return f"redis://127.0.0.1:{port}"


class Stage(ExitStack):
    """The store of one group of features, on one engine and at one size."""

    def __init__(self, servers: Servers, engine: Engine, size: int, seed: int) -> None:
        super().__init__()
        self.servers = servers
        self.engine: Engine = engine
        self.size = size
        self.run = servers.run
        self.name = servers.new_name()
        """For things in the store, which may be the shared cluster."""
        self._seed = seed
        self._made: dict[object, Any] = {}

    def once(self, make: Callable[[Stage], T]) -> T:
        """Return `make(stage)`. Only the first feature that needs it calls it."""
        if make not in self._made:
            self._made[make] = make(self)
        made: T = self._made[make]
        return made

    @cached_property
    def url(self) -> str:
        """The URL of its store."""
        return self.servers.new_url(self.engine)

    @cached_property
    def store(self) -> raftstate.Client:
        """A client for threads."""
        return self.connect(self.url)

    def connect(self, url: str, **options: Any) -> raftstate.Client:
        """Return a client for threads that lasts as long as the stage."""
        store = self.enter_context(raftstate.connect(url, timeout=TIMEOUT_S, **options))
        for _ in range(_WARMING_PUTS):
            store.put("warm", b"")
        return store

    @cached_property
    def async_store(self) -> raftstate.AsyncClient:
        """A client for `run`."""
        store = raftstate.connect_async(self.url, timeout=TIMEOUT_S)
        self.callback(lambda: self.run(store.close()))
        for _ in range(_WARMING_PUTS):
            self.run(store.put("warm", b""))
        return store

    def fill(self, add: Callable[[raftstate.AsyncClient, T], Awaitable[object]], items: Iterable[T]) -> None:
        """Await `add(store, item)` for all items, many at a time."""
        store = self.async_store
        left = iter(items)

        async def add_some() -> None:
            for item in left:
                await add(store, item)

        async def add_all() -> None:
            await asyncio.gather(*(add_some() for _ in range(_CALLERS)))

        self.run(add_all())

    def sqlite(self) -> sqlite3.Connection:
        """Return a connection to a new SQLite file that syncs each commit."""
        file = self.servers.new_folder() / "plain.db"
        db = self.enter_context(closing(sqlite3.connect(file, isolation_level=None, check_same_thread=False)))
        db.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL")
        return db

    def postgres(self) -> Any:
        """Return a connection to PostgreSQL that commits each statement."""
        import psycopg

        return self.enter_context(psycopg.connect(self.servers.postgres.admin_url, autocommit=True))

    def value(self, size_bytes: int) -> bytes:
        """Return bytes that depend only on the seed."""
        return random.Random(self._seed).randbytes(size_bytes)

    def texts(self, count: int, words: int = 12) -> list[str]:
        """Return texts that depend only on the seed. As in a language, a few words are frequent."""
        vocabulary, weights = _vocabulary(self._seed)
        draw = random.Random(self._seed)
        return [" ".join(draw.choices(vocabulary, cum_weights=weights, k=words)) for _ in range(count)]


@cache
def _vocabulary(seed: int) -> tuple[list[str], list[float]]:
    draw = random.Random(seed)
    words = ["".join(draw.choices("abcdefgilmnoprstu", k=7)) for _ in range(_WORDS)]
    return words, [*itertools.accumulate(1 / rank for rank in range(1, _WORDS + 1))]
