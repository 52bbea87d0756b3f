"""Runs a PostgreSQL server for a benchmark or a test. As root, it runs as the user `postgres`."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Self

from chaos.errors import UnavailableError
from raftstate.supervisor import free_ports

_START_TIMEOUT_S = 120.0


def find_programs() -> Path | None:
    """Return the folder with the server's programs. Debian has one for each version, outside of PATH."""
    found = shutil.which("initdb")
    installed = [Path(found)] if found else sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return installed[-1].resolve().parent if installed else None


class Postgres:
    """A server on a loopback port, with the superuser `admin`. It runs within its `with` block.

    Args:
        folder: gets its data and its log. The user `postgres` must be able to enter the folders above it.
        primary: make it a standby of that server.
        port: 0 takes a free one.
        settings: for the server.

    Raises:
        UnavailableError: the server does not start, or one of its programs fails.
    """

    authentication = "scram-sha-256"
    setup_options: tuple[str, ...] = ()
    """For the program that makes the data folder."""
    has_own_session = True
    """So a Ctrl-C at the terminal reaches only this process."""

    def __init__(
        self, folder: Path, primary: Postgres | None = None, port: int = 0, **settings: object
    ) -> None:
        self.folder = folder
        self.port = port or free_ports(1)[0]
        # Every user of the machine can reach the port, and a superuser can run programs.
        self.password: str = primary.password if primary else secrets.token_hex()
        self._primary = primary
        self._settings = {"listen_addresses": "127.0.0.1", "unix_socket_directories": "", **settings}
        self._user = "postgres" if os.geteuid() == 0 else None  # the server refuses to run as root
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        try:
            self._set_up()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop(signal.SIGQUIT)

    @property
    def admin_url(self) -> str:
        """The URL for the superuser. It follows `port`, which may change while the server is stopped."""
        return f"postgresql://admin:{self.password}@127.0.0.1:{self.port}/postgres"

    @property
    def pid(self) -> int:
        """The id of the server's first process."""
        assert self._process is not None
        return self._process.pid

    def run(self, program: str, *arguments: str) -> None:
        """Run one of PostgreSQL's programs in the server's folder."""
        done = subprocess.run(
            [_path(program), *arguments],
            user=self._user,
            group=self._user,
            cwd=self.folder,
            env=os.environ | {"PGPASSWORD": self.password},  # all users can read a program's arguments
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise UnavailableError(f"PostgreSQL's {program} has failed: {done.stderr.strip()}")

    def start(self) -> None:
        """Start the server on its data, and wait until it serves."""
        options = [f"--{name}={value}" for name, value in {"port": self.port, **self._settings}.items()]
        self._process = self._spawn(_path("postgres"), "-D", str(self.folder / "data"), *options)
        self.wait_for("select")

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        """Send a signal to the server if it runs, and wait for its end."""
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(how)
            process.wait()

    def wait_for(self, query: str) -> None:
        """Wait until the server answers a query with a row."""
        assert self._process is not None
        self._wait_for(self._process, self.admin_url, query)

    def _set_up(self) -> None:
        if self._user:
            shutil.chown(self.folder, self._user, self._user)
        options = "--pgdata=data", "--username=admin", *self.setup_options
        if self._primary is None:
            (self.folder / "password").write_text(self.password)
            access = f"--auth={self.authentication}", "--pwfile=password"
            self.run("initdb", *options, *access, "--encoding=UTF8", "--no-locale")
        else:
            source = "--host=127.0.0.1", f"--port={self._primary.port}"
            self.run("pg_basebackup", *options, *source, "--checkpoint=fast", "--write-recovery-conf")
        self.start()

    def _spawn(self, *command: str) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(
                command,
                user=self._user,
                group=self._user,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=self.has_own_session,
            )

    def _wait_for(self, process: subprocess.Popen[bytes], url: str, query: str = "") -> None:
        """Wait until a process accepts a connection, and answers the query, if there is one, with a row."""
        import psycopg

        end_s = time.monotonic() + _START_TIMEOUT_S
        while process.poll() is None and time.monotonic() < end_s:
            with suppress(psycopg.OperationalError), psycopg.connect(url) as connection:
                if not query or connection.execute(query).fetchall():
                    return
            time.sleep(0.02)
        logged = (self.folder / "log").read_text(errors="replace")[-2_000:]
        raise UnavailableError(f"PostgreSQL does not serve; it logged: {logged}")


def _path(program: str) -> str:
    programs = find_programs()
    assert programs is not None
    return str(programs / program)
