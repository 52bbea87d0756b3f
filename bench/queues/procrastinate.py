"""procrastinate on one PostgreSQL server that syncs every commit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any

from typing_extensions import override

from bench import savers
from bench.queues import Data, Function, Queue, Server, add_in_tasks

USERS_PER_CONNECTION = 4
"""Callers or jobs that share a connection. With one for each, a worker was no faster."""


class ProcrastinateQueue(Queue):
    """A queue of procrastinate, in PostgreSQL."""

    def __init__(self, app: Any) -> None:
        self._app = app

    @override
    async def add(self, jobs: Iterable[Data], callers: int) -> None:
        task = self._app.configure_task("job")
        await add_in_tasks(lambda data: task.defer_async(**data), jobs, callers)

    @override
    async def work(self, function: Function, tasks: int) -> None:
        @self._app.task(name="job")
        async def do(**data: Any) -> None:
            function(data)

        await self._app.run_worker_async(concurrency=tasks, install_signal_handlers=False)

    @override
    async def count_done(self) -> int:
        query = "SELECT count(*) FROM procrastinate_jobs WHERE status = 'succeeded'"
        return int((await self._app.connector.execute_query_one_async(query))["count"])

    @override
    async def is_empty(self) -> bool:
        query = "SELECT 1 FROM procrastinate_jobs WHERE status IN ('todo', 'doing') LIMIT 1"
        return not await self._app.connector.execute_query_all_async(query)


def missing() -> str | None:
    """Return how to install PostgreSQL, procrastinate or psycopg, if one is missing."""
    return savers.missing_postgres() or savers.missing_module("procrastinate", "psycopg")


@contextmanager
def serve(scratch: Path, *, standby: bool = False) -> Iterator[Server]:
    """Run a fresh PostgreSQL with procrastinate's schema. `standby`: also run a standby server."""
    import psycopg
    from procrastinate.schema import SchemaManager

    with savers.postgres(scratch, standby=standby) as address:
        with psycopg.connect(address) as connection:
            connection.execute(SchemaManager.get_schema())
            server = savers.describe_postgres(connection.info.server_version, standby=standby)
        settings = (
            f"procrastinate {version('procrastinate')} on {server}, async, a connection for"
            f" {USERS_PER_CONNECTION} callers or jobs, with autocommit and not checked before use;"
            " keeps ended jobs"
        )
        yield Server(address, address, settings)


@asynccontextmanager
async def connect(address: str, at_once: int) -> AsyncIterator[ProcrastinateQueue]:
    """Yield a queue with a pool of connections for `at_once` callers or jobs."""
    from procrastinate import App, PsycopgConnector
    from psycopg_pool import AsyncConnectionPool

    # With autocommit, a statement needs no BEGIN and COMMIT, each with a round trip of its own.
    async with AsyncConnectionPool(
        address,
        min_size=max(1, at_once // USERS_PER_CONNECTION),
        configure=lambda connection: connection.set_autocommit(True),
        open=False,
    ) as pool:
        await pool.wait()
        async with pool.connection() as connection:
            # A server that has run for a while knows its tables, and plans its queries by that.
            await connection.execute("ANALYZE procrastinate_jobs")
        async with App(connector=PsycopgConnector()).open_async(pool) as app:
            yield ProcrastinateQueue(app)
