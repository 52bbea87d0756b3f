"""Creates and opens a release's stores with typed jobs. Run it in a checkout of that release, with the extra
`postgres` and a PostgreSQL:

    .venv/bin/python -m tests.compat.with_typed tests/compat/COMMIT

99c2b6cc lacks this module, so copy it into that checkout, with `typed.py`, `waits.py` and `with_waits.py`.
It writes these files:

    typed.tar.xz    the jobs of `typed`, whose process was killed: in a SQLite file, in an export of that
                    file, in an encrypted folder, and in a dump of a PostgreSQL. Also the steps that have run
    typed.json      what the release itself reads from a copy of each: the jobs, and their streams so far

An archive that exists already is kept, and only the JSON file is written again.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import raftstate
from tests.compat import held, offer, runs, typed, with_waits
from tests.compat.with_models import keys_of
from tests.support.postgres_server import PostgresServer

FORMS = {"sqlite": "plain", "export": "plain", "folder": "encrypted", "postgres": "plain"}
"""The form of the store in each place. One encrypted store is enough, and encrypted data don't compress."""


def main() -> None:
    """Run as the module's docstring describes."""
    target, found = Path(sys.argv[1]).absolute(), {}
    with PostgresServer() as server, tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        if not (target / "typed.tar.xz").exists():
            make(scratch / "typed", server, scratch / "copy")
            with_waits.pack(scratch / "typed", target)
        for place in FORMS:
            with (
                opened(target / "typed.tar.xz", place, scratch / place, server) as (url, effects),
                raftstate.connect(url, timeout=60) as store,
            ):
                programs = typed.Programs(effects, typed.Era.AFTER)
                tops = {label: job for label, job in typed.jobs(store, programs).items() if not job.parent}
                streams = {label: events_so_far(job) for label, job in tops.items()}
                found[place] = {"jobs": typed.read(store, programs), "streams": streams}
    (target / "typed.json").write_text(offer.as_text(found) + "\n")


def make(folder: Path, server: PostgresServer, scratch: Path) -> None:
    """Make the file, its export, the folder and the dump. `folder` is named after the module of jobs."""
    folder.mkdir()
    urls = {place: with_waits.url_of(folder, place, None) for place in ("sqlite", "folder")}
    urls["postgres"] = with_waits.new_database(server)
    for place, url in urls.items():
        with keys_of(FORMS[place]):
            with_waits.run_until_killed(folder.name, url, folder / f"{place}.effects")
    (folder / "postgres.sql").write_text(with_waits.dump_of(urls["postgres"]))
    # The export opens a copy, so the file stays as the kill has left it.
    copy = shutil.copytree(folder, scratch, ignore=shutil.ignore_patterns("folder"))
    url = with_waits.url_of(copy, "sqlite", None)
    subprocess.run([*runs.COMMAND, "export", folder / "export.jsonl", "--url", url], check=True)
    shutil.copy(folder / "sqlite.effects", folder / "export.effects")


def events_so_far(job: raftstate.Job) -> dict[str, Any]:
    """Return the events of a job that no worker serves, by their ids. A retry removes the event "end"."""
    found = {}
    with job.events() as events, suppress(raftstate.WaitTimeoutError):
        while (event := events.next(timeout=1)).kind != "end":
            found[event.id] = [event.source, event.kind, event.data]
    return found


@contextmanager
def opened(
    archive: Path, place: str, scratch: Path, server: PostgresServer | None
) -> Iterator[tuple[str, Path]]:
    """Yield the URL of a copy of a stored store, and the file with its effects so far.

    The environment has its master key meanwhile. Only the place "postgres" needs a server.
    """
    folder = held.unpack(archive, scratch)
    with keys_of(FORMS[place]):
        yield with_waits.url_of(folder, place, server), folder / f"{place}.effects"


if __name__ == "__main__":
    main()
