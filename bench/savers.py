"""LangGraph's savers of SQLite and PostgreSQL, each on a new database that syncs every commit."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from chaos.postgres_server import Postgres, find_programs

SQLITE = "langgraph-sqlite"
POSTGRES = "langgraph-postgres"
STANDBY = "langgraph-postgres-standby"
PEERS = (SQLITE, POSTGRES)


def missing(name: str) -> str | None:
    """Return what must be installed for a saver, and how. None: nothing is missing."""
    if name == SQLITE:
        return missing_module("langgraph.checkpoint.sqlite")
    return missing_postgres() or missing_module("langgraph.checkpoint.postgres", "psycopg")


def missing_postgres() -> str | None:
    """Return how to install PostgreSQL. None: it is installed."""
    if find_programs() is None:
        return "PostgreSQL is not installed (Debian: apt-get install postgresql)"
    return None


def missing_module(*modules: str) -> str | None:
    """Return the first of these Python modules that is not installed, and how to install it."""
    for module in modules:
        try:
            found = find_spec(module)
        except ModuleNotFoundError:  # its parent is missing, too
            found = None
        if found is None:
            return f"the Python module {module} is not installed (pip install -e '.[peers]')"
    return None


@contextmanager
def sqlite_saver(scratch: Path) -> Iterator[Any]:
    """Yield a `SqliteSaver` with its file in `scratch`."""
    from langgraph.checkpoint.sqlite import SqliteSaver

    with SqliteSaver.from_conn_string(str(scratch / "checkpoints.sqlite")) as saver:
        saver.setup()
        # The default depends on how SQLite was built. With less, a commit to its log waits for no disk.
        saver.conn.execute("PRAGMA synchronous=FULL")
        yield saver


@contextmanager
def postgres_saver(scratch: Path, *, standby: bool = False) -> Iterator[Any]:
    """Run `postgres`, and yield a `PostgresSaver` that is connected to it.

    Raises `UnavailableError` if the server does not start.
    """
    from langgraph.checkpoint.postgres import PostgresSaver

    with postgres(scratch, standby=standby) as address, PostgresSaver.from_conn_string(address) as saver:
        saver.setup()
        yield saver


def put_states(saver: Any, thread: str, channel: str, states: Iterable[object]) -> Iterator[Any]:
    """Save each state as a checkpoint with one channel, without a graph. Yield the config of each."""
    from langgraph.checkpoint.base import empty_checkpoint

    config: Any = {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}
    version = None
    for step, state in enumerate(states):
        version = saver.get_next_version(version, None)
        versions = {channel: version}
        checkpoint = {**empty_checkpoint(), "channel_values": {channel: state}, "channel_versions": versions}
        config = saver.put(config, checkpoint, {"source": "loop", "step": step, "parents": {}}, versions)
        yield config


def describe_postgres(version: int, *, standby: bool) -> str:
    """Return how `postgres` is set up, for the report. `version`: as the server tells it."""
    copies = "1 synchronous standby that syncs, too" if standby else "no replica"
    return (
        f"1 server of PostgreSQL {version // 10_000} on loopback, {copies}, fsync and synchronous_commit on"
    )


@contextmanager
def postgres(scratch: Path, *, standby: bool = False) -> Iterator[str]:
    """Run a PostgreSQL server on loopback, with its files in `scratch`. Yield its connection string.

    `standby`: each commit also waits until a second server has it on disk.
    """
    durable = partial(Postgres, fsync="on", synchronous_commit="on")
    with ExitStack() as running:
        server = running.enter_context(durable(scratch, synchronous_standby_names="*" if standby else ""))
        if standby:
            (scratch / "standby").mkdir()
            running.enter_context(durable(scratch / "standby", server))
            server.wait_for("SELECT FROM pg_stat_replication WHERE sync_state = 'sync'")
        yield f"host=127.0.0.1 port={server.port} user=admin password={server.password} dbname=postgres"
