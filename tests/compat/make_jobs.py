"""Writes the samples in `jobs/`: `python -m tests.compat.make_jobs`. It needs the git history, and the extra
`pydantic-ai`. Samples that exist already are kept.

Each is a SQLite file with rows that this code doesn't write, and that no other sample has:

    woken-COMMIT    the jobs of `messages`, which a message has woken; it stands in the row of its wait
    noted           the jobs of `noted` as 0.3.0 stores them, without notes on their values' types
    agent           a job of `agent_jobs` that waits for an approval; 0.4.0 has stored no compaction step
    books           the orders of `books`, which 0.8.0 has charged; it has begun to cancel some
    mixed           several releases have worked side by side; see `make_mixed`
"""

from __future__ import annotations

import json
import lzma
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from chaos.live.released import ROOT, released_command
from tests.compat.releases import FOLDER, NEWEST
from tests.support.sqlite_file import sql

_BEGIN = """
import json, subprocess, sys, raftstate
from raftstate.testing import JobDriver
from tests.compat.waits import LONG_S
store = raftstate.connect(sys.argv[1], timeout=60, keys=False)
"""
_FAIR = """
fair = store.queue("fair", fair=True, keep=LONG_S)
for id in ("ann 1", "ann 2", "ann 3", "bob 1"):
    fair.add(id=id, owner=id.split()[0])
fair.send_or_add("sent", "event", "hello")
fair.add(id="later", key="k", delay=LONG_S)
fair.add(id="report", cron="0 0 1 1 *", overlap="skip")

labelled = store.queue("labelled")
for id in ("stays", "deleted"):
    labelled.add(id=id, labels={"order": "17"})
labelled.send_or_add("sent", "event", data="private", labels={"order": "17"})

mail = store.queue("mail")
mail.add(id="deaf")
mail.add(id="reads").send("event", "early")
"""
_SEND = 'store.queue("mail").send_or_add(sys.argv[2], "event", "late")'
_END_UNREAD = """
def function(job):
    if job.id == "reads":
        job.receive("event")
    subprocess.run([*json.loads(sys.argv[2]), job.id], check=True)

store.queue("mail", keep=LONG_S).work(function, until_empty=True)
for id in ("deleted", "sent"):
    store.queue("labelled").job(id).delete()
"""
_PAGES = """
GO = raftstate.Topic("go", int)

@raftstate.job
def page(job: raftstate.JobContext, number: int) -> None:
    job.receive(GO)

@raftstate.job
def book(job: raftstate.JobContext) -> None:
    for number in range(9):
        job.receive(GO, name=f"go {number}")
        job.start(f"page {number}", page, number)

for number in json.loads(sys.argv[2]):
    if number < 0:
        next(job for job in store.queue(page).jobs() if job.data == -number).delete()
    else:
        store.queue(book).add(id="7", owner="ann").send(GO, 1)
        JobDriver().run(store, book, page)
"""


def unpack(name: str, folder: Path) -> str:
    """Return the URL of a copy of a sample."""
    file = folder / f"{name}.db"
    file.write_bytes(lzma.decompress(_path(name).read_bytes()))
    return f"sqlite:///{file}"


def _path(name: str) -> Path:
    return FOLDER / "jobs" / f"{name}.db.xz"


class Releases:
    """Runs programs on one store, each with a release from the git history."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.file = folder / "state.db"
        self._pythons: dict[str, list[str]] = {}

    def command(self, commit: str, program: str, *arguments: str) -> list[str]:
        if commit not in self._pythons:
            env, path, python, *_ = released_command(self._folder / commit, commit)
            self._pythons[commit] = [env, f"{path}:{ROOT}", python, "-P", "-c"]
        program = f"{_BEGIN}{program}\nstore.close()"
        return [*self._pythons[commit], program, f"sqlite:///{self.file}", *arguments]

    def run(self, commit: str, program: str, *arguments: str) -> None:
        subprocess.run(self.command(commit, program, *arguments), check=True)


def make_woken(commit: str, releases: Releases) -> None:
    for action in ("park", "send"):
        releases.run(commit, "from tests.compat import messages; messages.main()", action)


def make_noted(releases: Releases) -> None:
    releases.run("99c2b6cc", "from tests.compat import noted; noted.begin(sys.argv[1])")


def make_agent(releases: Releases) -> None:
    releases.run("434de23a", "from tests.compat import agent_jobs; agent_jobs.main()", "pay")


def make_books(releases: Releases) -> None:
    releases.run(NEWEST, "from tests.compat import books; books.begin(store)")


def make_mixed(releases: Releases) -> None:
    """Fill four queues.

    "fair": 0.8.0 has added jobs of each family. "labelled": 0.3.0 has deleted two jobs, and left their rows
    in the lists that it doesn't know. "mail": 0.3.0 has ended two jobs that had an unread message of
    `send_or_add`. "page": 0.5.0 has added the children 2 and 3 without time rows, and left those of child 1.
    """
    releases.run(NEWEST, _FAIR)
    releases.run("99c2b6cc", _END_UNREAD, json.dumps(releases.command(NEWEST, _SEND)))
    for commit, numbers in ((NEWEST, [0, 1]), ("23b75639", [-1, 2, 3]), (NEWEST, [4])):
        releases.run(commit, _PAGES, json.dumps(numbers))


SAMPLES: dict[str, Callable[[Releases], None]] = {
    **{f"woken-{commit}": partial(make_woken, commit) for commit in ("434de23a", NEWEST)},
    "noted": make_noted,
    "agent": make_agent,
    "books": make_books,
    "mixed": make_mixed,
}


def main() -> None:
    """Run as the module's docstring describes."""
    for name, make in SAMPLES.items():
        if not _path(name).exists():
            with tempfile.TemporaryDirectory() as folder:
                releases = Releases(Path(folder))
                make(releases)
                sql(releases.file, "update meta set boot = 0")
                _path(name).write_bytes(lzma.compress(releases.file.read_bytes()))


if __name__ == "__main__":
    main()
