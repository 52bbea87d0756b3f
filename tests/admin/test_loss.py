"""Each kind of damage, against each way into and out of a store. None may pass over a loss in silence.

The store has a job whose step has charged a card. A way either reports the damage, or has all that it needs.
"""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
import subprocess
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

import raftstate
from raftstate.engines.sqlite import hidden_keys
from tests.admin.offline.folders import image, state_file, until_killed, wipe, without_log
from tests.admin.offline.sqlite_damage import zero_root
from tests.engines.postgres.operating import dump
from tests.support.postgres_server import ON_POSTGRES, marked
from tests.support.sqlite_file import ON_SQLITE

pytestmark = [pytest.mark.in_clear]

RECEIPT, NOTE = b"the receipt of the card", b"an unimportant note"
WAYS = "open", "worker", "doctor", "backup", "move", "export", "export --skip-damaged"
CHECKS_OF_THE_STORE = "sqlite", "postgres", "cluster", "checksums"
"""The doctor's other checks judge this machine, or depend on how far a node's scrub has come."""


def fill(store):
    def charge_and_wait(job):
        job.step("charge", lambda: RECEIPT)
        job.receive("shipped")

    store.queue("pay", retries=0).add(id="order")
    store.put("note", NOTE)
    store.queue("pay").work(charge_and_wait, until_empty=True)
    store.queue("pay").job("order").send("shipped", True)
    store.put("last", b"")


def closed_file(place):
    with raftstate.connect(f"sqlite:///{place}", timeout=60) as store:
        fill(store)


def crashed_file(place):
    running = place.parent.with_name("running.db")
    with raftstate.connect(f"sqlite:///{running}", timeout=60) as store:
        store.queue("pay", retries=0).add(id="order")
    with raftstate.connect(f"sqlite:///{running}", timeout=60) as store:
        fill(store)
        for suffix in ("", "-wal"):  # this process must not open the files
            subprocess.run(["cp", f"{running}{suffix}", f"{place}{suffix}"], check=True)


def closed_folder(place):
    with without_log(place) as store:
        fill(store)


def crashed_folder(place):
    with raftstate.connect(f"embedded:{place}", timeout=60) as store:
        store.put("first", b"")
    with until_killed(place) as store:
        fill(store)


def wal_of(place):
    return Path(f"{place}-wal")


def overwrite(file, at, content):
    with file.open("r+b") as opened:
        opened.seek(at, 2 if at < 0 else 0)
        opened.write(content)


def halve(file):
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])


def edit(statement):
    """Return a damage that runs a statement, in which `:step` is the key of the step's result."""

    def damage(place):
        with closing(sqlite3.connect(place)) as db, db:
            [(step,)] = db.execute("select distinct key from log where instr(value, ?)", (RECEIPT,))
            values = {"step": step, "other": step[:-2] + b"!" + step[-1:]}
            assert db.execute(statement, values).rowcount

    return damage


def zero_page_of(text):
    def damage(place):
        content = state_file(place).read_bytes()
        for at in range(0, len(content), 4_096):
            if text in content[at : at + 4_096]:
                overwrite(state_file(place), at, bytes(4_096))

    return damage


class Case(NamedTuple):
    """`passing`: the ways that go on, because they need nothing that is damaged."""

    make: Callable[[Path], None]
    damage: Callable[[Path], object]
    passing: tuple[str, ...] = ()


ONE_VALUE = ("open",)
UNUSED_VALUE = "open", "worker"
CASES = {
    "file: whole": Case(closed_file, str, WAYS),
    "file: a torn end of the WAL": Case(crashed_file, lambda at: overwrite(wal_of(at), -9, b"torn"), WAYS),
    "file: a frame of the WAL": Case(crashed_file, lambda at: wipe(wal_of(at), NOTE)),
    "file: the WAL's header": Case(crashed_file, lambda at: overwrite(wal_of(at), 16, b"salt")),
    "file: the header": Case(closed_file, lambda at: overwrite(at, 0, bytes(16))),
    "file: cut off": Case(closed_file, halve),
    "file: a page of keys": Case(closed_file, lambda at: zero_root(at, "keys")),
    "file: a page of changes": Case(closed_file, lambda at: zero_root(at, "log")),
    "file: a vanished key": Case(closed_file, edit("delete from keys where key = :step")),
    "file: a changed key": Case(closed_file, edit("update keys set key = :other where key = :step")),
    "file: a deleted key is back": Case(closed_file, edit("insert into keys select :other, 1, 0, 0")),
    "file: the settings": Case(closed_file, edit("delete from meta")),
    "file: another value": Case(closed_file, lambda at: wipe(at, NOTE), UNUSED_VALUE),
    "file: a vanished change": Case(closed_file, edit("delete from log where key = :step"), ("open",)),
    "file: a value": Case(closed_file, lambda at: wipe(at, RECEIPT), ONE_VALUE),
    "folder: whole": Case(closed_folder, str, WAYS),
    "folder: killed": Case(crashed_folder, str, WAYS),
    "folder: a record of the log": Case(crashed_folder, lambda at: wipe(at / "data/log/data.mdb", NOTE)),
    "folder: cut off": Case(closed_folder, lambda at: halve(state_file(at))),
    "folder: a page": Case(closed_folder, zero_page_of(RECEIPT)),
    "folder: no log": Case(crashed_folder, lambda at: (at / "data/log/data.mdb").unlink()),
    "folder: no state": Case(closed_folder, lambda at: state_file(at).unlink()),
    "folder: a changed key": Case(closed_folder, lambda at: wipe(state_file(at), b"charge")),
    "folder: another value": Case(closed_folder, lambda at: wipe(state_file(at), NOTE), UNUSED_VALUE),
    "folder: a value": Case(closed_folder, lambda at: wipe(state_file(at), RECEIPT), ONE_VALUE),
}


BEYOND_RECOVERY = "file: a page of changes", "folder: cut off", "folder: no state"
"""No value is left of these small stores."""


def finish(charges, job):
    job.step("charge", charges.append, "again")
    job.receive("shipped")


def work(url, timeout_s):
    charges = []
    with raftstate.connect(url, timeout=timeout_s) as store:
        store.queue("pay", retries=0).work(partial(finish, charges), until_empty=True)
        job = store.queue("pay").job("order")
        return "charges again" if charges else "passes" if job.status == "done" else str(job.error)


def attempt(way, url, run, scratch, timeout_s=60):
    """Return "passes", or else what the way has reported."""
    scratch.mkdir(exist_ok=True)
    try:
        if way == "open":
            with raftstate.connect(url, timeout=timeout_s) as store:
                store.get("last")
            return "passes"
        if way == "worker":
            return work(url, timeout_s)
    except raftstate.RaftstateError as error:
        return str(error)
    low = ["--keep-revisions-low"] if url.startswith("embedded") else []  # a recovery has raised them too far
    commands = {
        "doctor": ("doctor", "--url", url, "--json"),
        "backup": ("backup", scratch / "backups", "--url", url),
        "move": ("restore", url, "--into", f"sqlite:///{scratch}/new.db", "--prefix", "", *low),
    }
    export = *way.split(), scratch / "all.jsonl", "--url", url
    done = run(*commands.get(way, export), "--timeout", timeout_s)
    if "Damaged, and left out" in done.err:
        return done.err
    if way == "doctor":
        checks = [each for each in json.loads(done.out)["checks"] if each["check"] in CHECKS_OF_THE_STORE]
        return " ".join(str(each) for each in checks if each["verdict"] == "failed") or "passes"
    return done.err if done.code else "passes"


def outcomes(found, cause):
    """Replace each report that names a cause by "reports"."""
    return {way: "reports" if re.search(cause, said) else said for way, said in found.items()}


def url_of(name, folder):
    return f"embedded:{folder}/store" if name.startswith("folder") else f"sqlite:///{folder}/store"


@pytest.fixture
def damaged(name, tmp_path):
    """Return a function that makes a new copy of the damaged store, and returns the folder around it."""
    make, damage, _ = CASES[name]
    original, numbers = tmp_path / "original", count()
    original.mkdir()
    make(original / "store")
    damage(original / "store")
    ignored = shutil.ignore_patterns("socket")
    return lambda: shutil.copytree(original, tmp_path / f"copy-{next(numbers)}", ignore=ignored)


def cases(names):
    return [
        pytest.param(name, marks=[pytest.mark.slow] if name.startswith("folder") else ON_SQLITE)
        for name in names
    ]


@pytest.mark.parametrize("name", cases(CASES))
def test_each_way_reports_each_loss(name, damaged, run, tmp_path):
    found = {}
    for way in WAYS:
        copy = damaged()
        before = image(copy)
        found[way] = attempt(way, url_of(name, copy), run, tmp_path / way)
        if name.startswith("file") and not CASES[name].passing:  # `recover` needs the files as they were
            assert before.items() <= image(copy).items(), way
    wanted = {way: "passes" if way in CASES[name].passing else "reports" for way in WAYS}
    assert outcomes(found, "[Dd]amaged|recover|restore") == wanted


@pytest.mark.parametrize("name", cases(name for name in CASES if "worker" not in CASES[name].passing))
def test_after_the_advised_recovery_no_card_is_charged_again(name, damaged, run):
    copy = damaged()
    done = run("recover", copy / "store", "--accept-loss")
    if name in BEYOND_RECOVERY:
        assert (done.code, "backup" in done.err) == (1, True)
        return
    assert done.code == 0, done.err
    charges = []
    with raftstate.connect(url_of(name, copy), timeout=60) as store:
        store.queue("pay").work(partial(finish, charges), until_empty=True)
    assert charges == []
    assert attempt("export", url_of(name, copy), run, copy / "scratch") == "passes"


@pytest.mark.gate
def test_a_copy_checks_the_keys_of_a_file_that_is_too_large_for_a_client_to_check(run, tmp_path, monkeypatch):
    monkeypatch.setattr(hidden_keys, "_COUNTED_MAX", 1)
    make, damage, _ = CASES["file: a vanished key"]
    make(tmp_path / "store")
    damage(tmp_path / "store")
    found = {way: attempt(way, url_of("file", tmp_path), run, tmp_path / way) for way in WAYS[2:]}
    assert outcomes(found, "has recorded") == dict.fromkeys(found, "reports")


@pytest.mark.gate
@pytest.mark.parametrize(
    ("statement", "code"),
    [
        ("update log set time_ms = 1 where key = :step", 0),
        ("update log set key = :other where key = :step", 0),
        ("update keys set key = :other, id = 1 where key = :step", 1),
        ("update keys set key = cast(key as text) where key = :step", 1),
    ],
)
def test_a_copy_of_some_keys_passes_over_other_damage_unless_that_may_hide_a_key(
    run, tmp_path, monkeypatch, statement, code
):
    monkeypatch.setattr(hidden_keys, "_COMPARED_MAX", 1)
    closed_file(tmp_path / "store")
    edit(statement)(tmp_path / "store")
    url = url_of("file", tmp_path)
    exported = run("export", "-", "--model", "keys", "--url", url)
    moved = run("restore", url, "--into", f"sqlite:///{tmp_path}/new.db", "--prefix", "note")
    assert (exported.code, moved.code) == (code, code)


@marked(ON_POSTGRES)
@pytest.mark.parametrize("section", ["pre-data", "data"])
def test_each_way_refuses_a_half_restored_postgres(postgres, run, tmp_path, section):
    url, restore = dropped(postgres)
    restore("--section=pre-data", f"--section={section}")
    found = {way: attempt(way, url, run, tmp_path / way, timeout_s=3) for way in WAYS}
    assert outcomes(found, "half restored") == dict.fromkeys(WAYS, "reports")


@marked(ON_POSTGRES)
def test_whoever_has_seen_the_lost_commits_of_a_postgres_reports_them(postgres, run, tmp_path):
    """An old dump is a whole store. Only a running client and the place of the backups know of later ones."""
    url, restore = dropped(postgres)
    restore()
    with raftstate.connect(url, timeout=60) as store:
        for _ in range(20):
            store.put("lost", b"")
        assert attempt("backup", url, run, tmp_path) == "passes"
        restore("--clean")
        with pytest.raises(raftstate.RaftstateError, match="lost commits"):
            store.queue("pay").work(partial(finish, []), until_empty=True)
    assert "went back to an old copy" in attempt("backup", url, run, tmp_path)


def dropped(postgres):
    """Fill a store, dump it, and drop it. Return its URL, and a function that restores it."""
    url = postgres.new_url()
    schema = url.rpartition("=")[2]
    with raftstate.connect(url, timeout=60) as store:
        fill(store)
    restore = dump(postgres, schema)
    postgres.sql(f"drop schema {schema} cascade")
    return url, restore
