"""Creates and opens a release's stores with data of every model. Run it in a checkout of that release, with
all extras and an etcd on PATH:

    .venv/bin/python -m tests.compat.with_models tests/compat/COMMIT

It writes these files into that folder:

    models.tar.xz    what `models` and `frameworks` write, plain and encrypted: in an embedded store whose
                     process was killed within a job, in a backup of it, and as the history of an etcd
    models.json      for a copy of each: what the release itself reads, what happens when it goes on, and what
                     the programs with frameworks find. Also the fields and exit codes of the models' commands

An archive that exists already is kept, and only the JSON file is written again.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from itertools import groupby
from pathlib import Path
from typing import Any
from unittest.mock import patch

import raftstate
from tests.compat import frameworks, held, models, offer, runs
from tests.support.etcd_server import EtcdServer

MASTER_KEY = raftstate.Keyring.text_of("fixture", sha256(b"a fixture, and no secret").digest())
"""The master key of the encrypted stores."""
FORMS = ("plain", "encrypted")
PLACES = ("embedded", "backup", "etcd")
ROOT = Path(__file__).parents[2]


def main() -> None:
    """Run as the module's docstring describes."""
    if sys.argv[1] == "--until-killed":
        with raftstate.connect(sys.argv[2], timeout=30) as store:
            models.fill(store)
            models.fill_expiring(store)
            models.die_in_a_job(store)
    if sys.argv[1] == "--commands":
        print(json.dumps(runs.run_models(sys.argv[2])))
        return
    target = Path(sys.argv[1]).absolute()
    target.mkdir(parents=True, exist_ok=True)
    if not (target / "models.tar.xz").exists():
        with tempfile.TemporaryDirectory() as scratch:
            for form in FORMS:
                make(form, Path(scratch) / "models" / form, Path(scratch) / form)
            archive = ["tar", "--sparse", "--owner=0", "--group=0", "--numeric-owner", "-C", scratch]
            subprocess.run([*archive, "-I", "xz -9e", "-cf", target / "models.tar.xz", "models"], check=True)
        models.wait_until_expired()
    found = {f"{form} {place}": describe(target, form, place) for form in FORMS for place in PLACES}
    with tempfile.TemporaryDirectory() as scratch:
        found["commands"] = commands(target, Path(scratch))
    (target / "models.json").write_text(offer.as_text(found) + "\n")


@contextmanager
def keys_of(form: str) -> Iterator[None]:
    """Give all clients and commands the master key that this form needs, or none."""
    with patch.dict(os.environ, RAFTSTATE_KEYS=MASTER_KEY if form == "encrypted" else ""):
        yield


def make(form: str, folder: Path, scratch: Path) -> None:
    """Make the embedded store, its backup, and the history of an etcd."""
    (scratch / "etcd").mkdir(parents=True)
    with keys_of(form):
        fill(f"embedded:{folder / 'embedded'}")
    # The backup opens a copy, so the store stays as the kill has left it.
    copy = shutil.copytree(folder / "embedded", scratch / "copy")
    subprocess.run([*runs.COMMAND, "backup", folder / "backup", "--url", f"embedded:{copy}"], check=True)
    with EtcdServer(scratch / "etcd") as server:
        with keys_of(form):
            fill(server.url)
        (folder / "etcd.json").write_text(json.dumps(history(server.url)))


def fill(url: str) -> None:
    """Run the programs with frameworks. Then write all models in a process that is killed."""
    for program in frameworks.PROGRAMS.values():
        program(url)
    ended = subprocess.run([sys.executable, "-m", __spec__.name, "--until-killed", url], check=False)
    assert ended.returncode == -signal.SIGKILL, ended


def history(url: str) -> list[Any]:
    """Return all changes of an etcd as [revision, key, value or None, whether it has a lease].

    Models store revisions and sort by them, so the last values alone would not do. The etcd's own files would
    tie the tests to its version.
    """
    found = []
    with raftstate.connect(url, keys=False) as store:
        last = store.put("end of the history", b"").revision
        with store.watch(prefix="", start_revision=1) as watch:
            for event in watch:
                if event.kv.mod_revision == last:
                    return found
                value = event.value.hex() if event.kind == "put" else None
                found.append([event.kv.mod_revision, event.key.hex(), value, bool(event.kv.lease)])
    raise AssertionError("the watch ended early")


def replay(changes: list[Any], url: str) -> None:
    """Write a history into an empty etcd, with the same revisions. Then end the leases."""
    with raftstate.connect(url, keys=False, timeout=30) as store, store.lease(300) as lease:
        last = 1
        for revision, rows in groupby(changes, key=lambda row: row[0]):
            # The history lacks the revisions in which a client wrote only its own hidden keys.
            while last < revision - 1:
                last = store.put("filler", b"", lease=lease).revision
            operations = [
                raftstate.Delete(bytes.fromhex(key))
                if value is None
                else raftstate.Put(bytes.fromhex(key), bytes.fromhex(value), lease=lease.id if leased else 0)
                for _, key, value, leased in rows
            ]
            last = store.txn().then(*operations).commit().revision
            assert last == revision


@contextmanager
def opened(release: Path, form: str, place: str, scratch: Path) -> Iterator[str]:
    """Yield the URL of a copy of a stored store. The environment has its master key meanwhile."""
    folder = held.unpack(release / "models.tar.xz", scratch) / form
    if place == "etcd":
        (scratch / "etcd").mkdir()
        with EtcdServer(scratch / "etcd") as server, keys_of(form):
            replay(json.loads((folder / "etcd.json").read_text()), server.url)
            yield server.url
        return
    if place == "backup":
        restore = [*runs.COMMAND, "restore", folder / "backup", folder / "restored", "--port", "0"]
        subprocess.run(restore, stdout=subprocess.DEVNULL, check=True)
    with keys_of(form):
        yield f"embedded:{folder / ('restored' if place == 'backup' else 'embedded')}"


def can_forget(form: str, place: str) -> bool:
    """Return whether such a store can forget an owner."""
    return form == "encrypted" and place != "etcd"


def describe(release: Path, form: str, place: str) -> dict[str, Any]:
    """Return what the models and the programs with frameworks find in copies of one store."""
    with (
        tempfile.TemporaryDirectory() as scratch,
        opened(release, form, place, Path(scratch)) as url,
        raftstate.connect(url, timeout=30) as store,
    ):
        found = {"read": models.read(store), "gone on": models.go_on(store, forget=can_forget(form, place))}
    with tempfile.TemporaryDirectory() as scratch, opened(release, form, place, Path(scratch)) as url:
        return {**found, "frameworks": {name: program(url) for name, program in frameworks.PROGRAMS.items()}}


def commands(release: Path, scratch: Path) -> dict[str, Any]:
    """Run the commands of the models on the encrypted store. Return their fields and exit codes."""
    with opened(release, "encrypted", "embedded", scratch) as url:
        command = [sys.executable, "-m", __spec__.name, "--commands", url]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, cwd=ROOT, check=True).stdout)


if __name__ == "__main__":
    main()
