"""LangGraph's savers of SQLite and PostgreSQL, each on a new database that syncs every commit."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from bench.processes import last_words, servers
from bench.systems import UnavailableError
from raftstate.supervisor import free_ports

SQLITE = "langgraph-sqlite"
POSTGRES = "langgraph-postgres"
STANDBY = "langgraph-postgres-standby"
PEERS = (SQLITE, POSTGRES)
START_TIMEOUT_S = 30.0


def missing(name: str) -> str | None:
    """Return what must be installed for a saver, and how. None: nothing is missing."""
    if name == SQLITE:
        return missing_module("langgraph.checkpoint.sqlite")
    return missing_postgres() or missing_module("langgraph.checkpoint.postgres", "psycopg")


def missing_postgres() -> str | None:
    """Return how to install PostgreSQL. None: it is installed."""
    if _postgres_programs() is None:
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


def _postgres_programs() -> Path | None:
    """Return the folder with PostgreSQL's server programs. Debian has one for each version, outside of
    PATH.
    """
    found = shutil.which("initdb")
    installed = [Path(found)] if found else sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return installed[-1].resolve().parent if installed else None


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
    # Every user of the machine can reach the port, and a database's owner can run programs.
    password = secrets.token_hex()
    (scratch / "password").write_text(password)
    if user := _postgres_user():
        for path in (scratch, scratch / "password"):
            shutil.chown(path, user, user)
    making = ["--pgdata=postgres", "--encoding=UTF8", "--no-locale", "--username=bench"]
    _run("initdb", [*making, "--auth=scram-sha-256", "--pwfile=password"], scratch, password)
    port, standby_port = free_ports(2)
    address = f"host=127.0.0.1 port={port} user=bench password={password} dbname=postgres"
    with ExitStack() as running:
        running.enter_context(_server("postgres", port, scratch, "*" if standby else ""))
        _wait_for_postgres(address, "SELECT 1", scratch)
        if standby:
            copying = ["--pgdata=standby", "--checkpoint=fast", "--write-recovery-conf", "--username=bench"]
            _run("pg_basebackup", [*copying, "--host=127.0.0.1", f"--port={port}"], scratch, password)
            running.enter_context(_server("standby", standby_port, scratch))
            _wait_for_postgres(address, "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'", scratch)
        yield address


def _postgres_user() -> str | None:
    """Return the user that runs the servers, which refuse to run as root. None: this process's."""
    return "postgres" if os.geteuid() == 0 else None


def _program(name: str) -> str:
    programs = _postgres_programs()
    assert programs is not None
    return str(programs / name)


def _run(program: str, arguments: Sequence[str], scratch: Path, password: str) -> None:
    user = _postgres_user()
    done = subprocess.run(
        [_program(program), *arguments],
        user=user,
        group=user,
        cwd=scratch,
        env={**os.environ, "PGPASSWORD": password},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise UnavailableError(f"PostgreSQL's {program} has failed: {done.stderr.strip()}")


def _server(name: str, port: int, scratch: Path, standbys: str = "") -> AbstractContextManager[object]:
    options = {
        "listen_addresses": "127.0.0.1",
        "port": port,
        "unix_socket_directories": "",
        "fsync": "on",
        "synchronous_commit": "on",
        "synchronous_standby_names": standbys,
    }
    command = [_program("postgres"), "-D", str(scratch / name)]
    command += [f"--{option}={value}" for option, value in options.items()]
    return servers({name: command}, scratch, user=_postgres_user())


def _wait_for_postgres(address: str, query: str, scratch: Path) -> None:
    """Wait until the server answers a query with a row."""
    import psycopg

    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(psycopg.OperationalError), psycopg.connect(address) as connection:
            if connection.execute(query).fetchall():
                return
        time.sleep(0.1)
    raise UnavailableError(f"PostgreSQL does not serve after {START_TIMEOUT_S:g} s: {last_words(scratch)}")
