"""Creates and opens a release's stores with jobs that wait. Run it in a checkout of that release, with the
extra `postgres` and a PostgreSQL:

    .venv/bin/python -m tests.compat.with_waits tests/compat/COMMIT

ef8d5cf5 lacks this module and `waits.py`, so copy both into its checkout. It writes these files:

    waits.tar.xz    the jobs of `waits`, plain and encrypted: in a folder whose process was killed, in an
                    export of that folder, and in a dump of a PostgreSQL. Also the steps that have run in each
    waits.json      what the release itself reads from a copy of each

An archive that exists already is kept, and only the JSON file is written again.
"""

from __future__ import annotations

import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import raftstate
from tests.compat import held, offer, runs, waits
from tests.compat.with_models import FORMS, ROOT, keys_of
from tests.support.postgres_server import PROGRAMS, PostgresServer

PLACES = ("folder", "export", "postgres")

# Stored tracebacks must not name the folder of this checkout.
_FILL = """
import os, traceback
from tests.compat import {module}

whole = traceback.StackSummary.format_frame_summary
traceback.StackSummary.format_frame_summary = lambda *given, **named: (
    whole(*given, **named).replace(os.getcwd() + "/", "").replace(os.path.dirname(os.__file__) + "/", "")
)
{module}.main()
"""


def main() -> None:
    """Run as the module's docstring describes."""
    target, found = Path(sys.argv[1]).absolute(), {}
    with PostgresServer() as server, tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        if not (target / "waits.tar.xz").exists():
            for form in FORMS:
                with keys_of(form):
                    make(scratch / "waits" / form, server, scratch / form)
            pack(scratch / "waits", target)
        for form in FORMS:
            for place in PLACES:
                with (
                    opened(target, form, place, scratch / f"{form}-{place}", server) as (url, _),
                    raftstate.connect(url, timeout=60) as store,
                ):
                    found[f"{form} {place}"] = waits.read(store)
    (target / "waits.json").write_text(offer.as_text(found) + "\n")


def fill(url: str, effects: Path, command: str = "record") -> None:
    """Run `waits.fill` in a process of its own."""
    run_until_killed("waits", command, url, effects)


def run_until_killed(module: str, *arguments: str | Path) -> None:
    """Run the `main` of a module of this package in a process of its own, which must end by SIGKILL."""
    command = [sys.executable, "-c", _FILL.format(module=module), *arguments]
    ended = subprocess.run(command, cwd=ROOT, check=False)
    assert ended.returncode == -signal.SIGKILL, ended


def pack(folder: Path, target: Path) -> None:
    """Store a folder as an archive of the same name in the folder `target`."""
    archive = ["tar", "--sparse", "--owner=0", "--group=0", "--numeric-owner", "-C", folder.parent]
    subprocess.run(
        [*archive, "-I", "xz -9e", "-cf", target / f"{folder.name}.tar.xz", folder.name], check=True
    )


def make(folder: Path, server: PostgresServer, scratch: Path) -> None:
    """Make the folder, its export, and the dump."""
    folder.mkdir(parents=True)
    fill(f"embedded:{folder / 'folder'}", folder / "folder.effects")
    # The export opens a copy, so the store stays as the kill has left it.
    copy = shutil.copytree(folder / "folder", scratch, ignore=shutil.ignore_patterns("socket"))
    subprocess.run(
        [*runs.COMMAND, "export", folder / "export.jsonl", "--url", f"embedded:{copy}"], check=True
    )
    shutil.copy(folder / "folder.effects", folder / "export.effects")

    url = new_database(server)
    fill(url, folder / "postgres.effects")
    (folder / "postgres.sql").write_text(dump_of(url))


def dump_of(url: str) -> str:
    """Return the SQL that restores a database."""
    assert PROGRAMS is not None
    dump = subprocess.check_output([PROGRAMS / "pg_dump", "--inserts", "--no-owner", url], text=True)
    # Only psql knows the commands that begin with a backslash.
    return "".join(line for line in dump.splitlines(keepends=True) if not line.startswith("\\"))


def new_database(server: PostgresServer) -> str:
    """Return the URL of an empty database. A dump names its schema, so each copy needs a database."""
    name = f"d{secrets.token_hex(6)}"
    server.sql(f"create database {name}")
    return f"{server.database_url.rpartition('/')[0]}/{name}"


@contextmanager
def opened(
    release: Path, form: str, place: str, scratch: Path, server: PostgresServer | None = None
) -> Iterator[tuple[str, Path]]:
    """Yield the URL of a copy of a stored store, and the file with its effects so far.

    The environment has its master key meanwhile. Only the place "postgres" needs a server.
    """
    folder = held.unpack(release / "waits.tar.xz", scratch) / form
    with keys_of(form):
        yield url_of(folder, place, server), folder / f"{place}.effects"


def url_of(folder: Path, place: str, server: PostgresServer | None) -> str:
    """Return the URL of a store in an unpacked archive. An export or a dump is loaded into a new store."""
    if place == "postgres":
        import psycopg

        assert server is not None
        url = new_database(server)
        with psycopg.connect(url) as connection:
            connection.execute((folder / "postgres.sql").read_bytes())
        return url
    url = f"sqlite:///{folder / 'sqlite.db'}" if place == "sqlite" else f"embedded:{folder / place}"
    if place == "export":
        command = [*runs.COMMAND, "import", folder / "export.jsonl", "--url", url, "--timeout", "60"]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return url


if __name__ == "__main__":
    main()
