"""Real PostgreSQL servers for tests, also standbys and PgBouncer."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import reduce
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from chaos.postgres_server import Postgres, find_programs
from raftstate.supervisor import free_ports
from tests.support.waiting import until

_PGBOUNCER = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
PROGRAMS = find_programs()
MISSING = (
    "there is no PostgreSQL; on Debian: apt-get install postgresql"
    if PROGRAMS is None
    else "psycopg is not installed: pip install -e '.[postgres]'"
    if find_spec("psycopg") is None
    else ""
)
needs_postgres = pytest.mark.skipif(bool(MISSING), reason=MISSING)
ON_POSTGRES = [pytest.mark.slow, pytest.mark.postgres, needs_postgres]
"""The marks of a test that `make test-all PART=postgres` runs, and `make test` does not."""
needs_pgbouncer = pytest.mark.skipif(
    _PGBOUNCER is None, reason="there is no pgbouncer; on Debian: apt-get install pgbouncer"
)


def marked(marks: list[pytest.MarkDecorator]) -> Callable[[Any], Any]:
    """Return a decorator that gives one test all these marks."""
    return lambda test: reduce(lambda its, mark: mark(its), marks, test)


class PostgresServer(Postgres):
    """A server on a free loopback port, with the database `app` of the ordinary role `app`.

    It runs within its `with` block. `primary`: make it a standby of that server. `settings`: for the server.
    """

    authentication = "md5"
    setup_options = ("--no-sync",)
    has_own_session = False  # so it ends with the process group of a test run that is killed

    def __init__(self, primary: PostgresServer | None = None, port: int = 0, **settings: object) -> None:
        # Not in pytest's folders, which the user `postgres` can't enter.
        folder = Path(tempfile.mkdtemp(prefix="raftstate-postgres-"))
        super().__init__(
            folder, primary, port, **{"shared_buffers": "64MB", "max_connections": 200} | settings
        )

    def __exit__(self, *exception: object) -> None:
        super().__exit__()
        if any(exception) and (self.folder / "log").exists():
            print("PostgreSQL logged:", (self.folder / "log").read_text(errors="replace")[-20_000:])
        shutil.rmtree(self.folder)

    @property
    def database_url(self) -> str:
        return f"postgresql://app:{self.password}@127.0.0.1:{self.port}/app"

    def new_url(self) -> str:
        """Return the URL of a new, empty store."""
        return f"{self.database_url}?schema=s{secrets.token_hex(6)}"

    def new_role(self, schema: str) -> str:
        """Make a role with a schema's name, and give it the usual grants for data there. Return the name."""
        self.sql(f"create role {schema} login password '{self.password}'", admin=True)
        self.sql(
            f"grant usage on schema {schema} to {schema};"
            f"grant select, insert, update, delete on all tables in schema {schema} to {schema}"
        )
        return schema

    def sql(self, statement: str, *arguments: object, admin: bool = False) -> list[Any]:
        """Run a statement, as the role `app` or as the superuser. Return its rows."""
        import psycopg

        with psycopg.connect(self.admin_url if admin else self.database_url, autocommit=True) as connection:
            cursor = connection.execute(statement, arguments or None)
            return cursor.fetchall() if cursor.description is not None else []

    def configure(self, name: str, value: str) -> None:
        """Change a setting of the running server."""
        self.sql(f"alter system set {name} = '{value}'", admin=True)
        self.sql("select pg_reload_conf()", admin=True)
        until(lambda: self.sql(f"show {name}", admin=True) == [(value,)], f"{name} is {value}")

    def end_connections(self) -> int:
        """End all connections of raftstate's clients. Return their number."""
        return len(
            self.sql(
                "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'raftstate'"
            )
        )

    def kill(self) -> None:
        """Kill all processes of the server with SIGKILL. What it has not written to its files is lost."""
        os.kill(self.pid, signal.SIGSTOP)  # so that it starts no more of them
        children = [
            int(each) for each in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        ]
        for child in children:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
        until(lambda: all(map(_is_dead, children)), "the server's processes have ended")
        self.stop(signal.SIGKILL)

    def promote(self) -> None:
        assert self.sql("select pg_promote()", admin=True) == [(True,)]

    @contextmanager
    def pgbouncer(self, to: int = 0, pool_size: int = 3) -> Iterator[int]:
        """Run PgBouncer in transaction mode, and yield its port. `to`: another port than this server's."""
        [port] = free_ports(1)
        (self.folder / "users").write_text(f'"app" "{self.password}"\n')
        (self.folder / "pgbouncer.ini").write_text(
            f"[databases]\napp = host=127.0.0.1 port={to or self.port}\n"
            "[pgbouncer]\nserver_login_retry = 1\nlisten_addr = 127.0.0.1\n"
            f"listen_port = {port}\nunix_socket_dir =\nauth_type = md5\nauth_file = users\n"
            f"pool_mode = transaction\ndefault_pool_size = {pool_size}\nserver_round_robin = 1\n"
        )
        with self._spawn(_PGBOUNCER, "pgbouncer.ini") as process:
            try:
                self._wait_for(process, self.database_url.replace(f":{self.port}/", f":{port}/"))
                yield port
            finally:
                process.kill()

    def _set_up(self) -> None:
        super()._set_up()
        if self._primary is None:
            self.sql(f"create role app login createdb password '{self.password}'", admin=True)
            self.sql("create database app owner app", admin=True)


def _is_dead(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresServer]:
    """The server that all tests of a process share. They must not stop it, or change its settings."""
    if MISSING:
        pytest.skip(MISSING)
    with PostgresServer() as server:
        yield server
