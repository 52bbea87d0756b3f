"""LangGraph's savers of SQLite and PostgreSQL, each on a new database that syncs every commit."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from bench.processes import last_words, servers
from bench.systems import UnavailableError
from raftstate.supervisor import free_ports

SQLITE = "langgraph-sqlite"
POSTGRES = "langgraph-postgres"
PEERS = (SQLITE, POSTGRES)
MODULES = {SQLITE: ("langgraph.checkpoint.sqlite",), POSTGRES: ("langgraph.checkpoint.postgres", "psycopg")}
START_TIMEOUT_S = 30.0


def missing(name: str) -> str | None:
    """Return what must be installed for one of `PEERS`, and how. None: nothing is missing."""
    return (name == POSTGRES and missing_postgres()) or missing_module(*MODULES[name])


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
def postgres_saver(scratch: Path) -> Iterator[Any]:
    """Run a server with its files in `scratch`, and yield a `PostgresSaver` that is connected to it.

    Raises `UnavailableError` if the server does not start.
    """
    from langgraph.checkpoint.postgres import PostgresSaver

    with postgres(scratch) as address, PostgresSaver.from_conn_string(address) as saver:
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


@contextmanager
def postgres(scratch: Path) -> Iterator[str]:
    """Run a PostgreSQL server on loopback. Yield its connection string."""
    programs = _postgres_programs()
    assert programs is not None
    # Every user of the machine can reach the port, and a database's owner can run programs.
    password = secrets.token_hex()
    (scratch / "password").write_text(password)
    user = None
    if os.geteuid() == 0:  # the server refuses to run as root
        user = "postgres"
        for path in (scratch, scratch / "password"):
            shutil.chown(path, user, user)
    data = scratch / "postgres"
    making = [str(programs / "initdb"), f"--pgdata={data}", "--encoding=UTF8", "--no-locale"]
    making += ["--username=bench", "--auth=scram-sha-256", f"--pwfile={scratch / 'password'}"]
    made = subprocess.run(
        making, user=user, group=user, cwd=scratch, capture_output=True, text=True, check=False
    )
    if made.returncode != 0:
        raise UnavailableError(f"PostgreSQL made no database: {made.stderr.strip()}")
    [port] = free_ports(1)
    options = {
        "listen_addresses": "127.0.0.1",
        "port": port,
        "unix_socket_directories": "",
        "fsync": "on",
        "synchronous_commit": "on",
    }
    command = [str(programs / "postgres"), "-D", str(data)]
    command += [f"--{name}={value}" for name, value in options.items()]
    with servers({"postgres-server": command}, scratch, user=user):
        address = f"host=127.0.0.1 port={port} user=bench password={password} dbname=postgres"
        _wait_for_postgres(address, scratch)
        yield address


def _wait_for_postgres(address: str, scratch: Path) -> None:
    import psycopg

    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            psycopg.connect(address).close()
        except psycopg.OperationalError:
            if time.monotonic() > deadline:
                said = last_words(scratch)
                raise UnavailableError(
                    f"PostgreSQL does not serve after {START_TIMEOUT_S:g} s: {said}"
                ) from None
            time.sleep(0.1)
        else:
            return
