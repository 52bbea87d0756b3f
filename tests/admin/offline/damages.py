"""Damages a small store at random, and checks what `backup` and `recover` make of it.

    python -m tests.admin.offline.damages --count 300 --seed 0 [--engine sqlite]

Each seed flips a bit or zeroes a block in a copy of the store. Then these must hold:

- A backup that exits with 0 has all keys.
- `recover` saves each object whose rows can still be read, and names each object that it changes.
- No old value and no deleted key comes back.
- No step runs again by itself. After a retry, a step has the idempotency key that it had.
"""

from __future__ import annotations

import argparse
import io
import logging
import random
import shutil
import sqlite3
import sys
from collections import Counter
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import raftstate
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import read_segments, select
from raftstate.admin.offline.recover import recover
from raftstate.admin.offline.sqlite_file import recover_file
from raftstate.cli import main
from raftstate.models.base.tuples import unpack
from raftstate.models.objects.registry import Objects
from raftstate.server.machine.rows import layout
from raftstate.server.machine.rows.tables import Table
from tests.admin.offline.folders import cut_power, rows_of, state_file

BLOCK = 4_096
ENGINES = ("sqlite", "folder")
SHIPPED = raftstate.Topic("shipped", bool)
effects: list[tuple[str, str]] = []
"""What the steps have done, each with its idempotency key."""


def effect(what: str) -> str:
    effects.append((what, raftstate.idempotency_key()))
    return f"receipt of {what}"


@raftstate.job(retries=0)
def payment(job: raftstate.JobContext, id: str) -> str:
    return job.step("charge", effect, f"charge {id}")


@raftstate.job(retries=0)
def order(job: raftstate.JobContext, id: str) -> str:
    job.step("reserve", effect, f"reserve {id}")
    job.call("pay", payment, id)
    job.receive(SHIPPED)
    return job.step("thank", effect, f"thank {id}")


def work(store) -> None:
    store.work(order, payment, until_empty=True)


def ship(store) -> None:
    for job in list(store.queue(order).jobs(status="waiting")):
        job.send(SHIPPED, True)
    work(store)


def url_of(engine: str, folder: Path) -> str:
    return f"sqlite:///{folder}/state.db" if engine == "sqlite" else f"embedded:{folder}"


def command(*arguments: object) -> int:
    """Run the command in this process, and return its exit code."""
    with patch.object(sys, "argv", ["raftstate", *map(str, arguments)]):
        try:
            with redirect_stdout(io.TextIOWrapper(io.BytesIO())), redirect_stderr(io.StringIO()):
                main()
        except SystemExit as ended:
            return ended.code


def fill(store) -> None:
    for number in range(4):
        store.queue(order).add(f"order-{number}", id=f"order-{number}")
        store.queue("mail").add(f"letter {number}", id=f"letter-{number}", group="ann")
        store.conversation(f"chat-{number % 2}").append({"role": "user", "content": f"text {number}"})
        store.workflow("report").checkpoint({"page": number})
        for key in ("replaced", "deleted"):
            store.put(f"{key}/{number}", b"old")
    work(store)
    with store.file("report.bin", "wb") as file:
        file.write(random.Random(0).randbytes(6_000))
    for number in range(4):
        store.put(f"replaced/{number}", b"new")
        store.delete(f"deleted/{number}")


class Origin:
    """A stopped store whose orders have paid, and wait for a message."""

    def __init__(self, engine: str, folder: Path) -> None:
        self.engine, self.folder = engine, folder
        folder.mkdir()
        effects.clear()
        with raftstate.connect(url_of(engine, folder), timeout=60) as store:
            fill(store)
            self.values = {pair.key: pair.value for pair in store.scan()}
            self.objects = Objects(store._async)
            self.holders = store._run(self.objects.holders(self.values))
        self.effects = dict(effects)
        if engine == "folder":  # otherwise the log and the free pages have a copy of each row
            recover(folder)
            cut_power(folder)

    def damage(self, folder: Path, rng: random.Random) -> None:
        file = folder / "state.db" if self.engine == "sqlite" else state_file(folder)
        content = bytearray(file.read_bytes())
        at = rng.choice([at for at in range(0, len(content), BLOCK) if any(content[at : at + BLOCK])])
        if rng.random() < 0.4:
            content[at : at + BLOCK] = bytes(BLOCK)
        else:  # a page's header gets more than its share
            used = [place for place in range(at, at + BLOCK) if content[place]]
            content[rng.choice(used if rng.random() < 0.7 else range(at, at + 16))] ^= 1 << rng.randrange(8)
        file.write_bytes(content)

    def hit_keys(self, folder: Path) -> set[bytes]:
        """Return the keys whose rows SQLite can't read any more, or that a folder's file has lost."""
        if self.engine == "folder":
            content, rows = state_file(folder).read_bytes(), rows_of(self.folder, Table.CHANGES).values()
            return {layout.verified_head(row)[1] for row in rows if row not in content}
        hit = set(self.values)
        with closing(_read_only(self.folder)) as whole, closing(_read_only(folder)) as damaged:
            for row in whole.execute("select log.* from keys join log using (id)"):
                with suppress(sqlite3.Error, UnicodeDecodeError):
                    if damaged.execute("select * from log where id = ?", row[:1]).fetchall() == [row]:
                        hit.remove(row[5])
        return hit


def _read_only(folder: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{(folder / 'state.db').as_uri()}?immutable=1", uri=True)


def check_backup(origin: Origin, folder: Path) -> Counter[str]:
    copy = shutil.copytree(folder, folder.with_name("copy"))
    place = str(folder.with_name("backup"))
    if command("backup", place, "--url", url_of(origin.engine, copy)):
        return Counter(["backups that failed"])
    catalog = Catalog(open_location(place))
    saved = {
        each.key: each.value
        for segment in read_segments(catalog, select(catalog))
        for each in segment.records
    }
    return Counter(
        ["whole backups" if origin.values.items() <= saved.items() else "FAULT: a backup lacks keys"]
    )


def check_rows(origin: Origin, store, hit: set[bytes], report: str) -> Counter[str]:
    values, found = {pair.key: pair.value for pair in store.scan()}, Counter[str]()
    damaged = {origin.holders.get(key) for key in hit}
    for key, value in origin.values.items():
        obj = origin.holders.get(key)
        if values.get(key) == value:
            continue
        if origin.objects.stands_alone(key):
            is_whole, is_named = key not in hit, key.startswith(b"\x07") or key.decode() in report
        elif obj is None or (key in values and obj.kind == "job" and unpack(key)[2] == "record"):
            continue  # lists are rebuilt, and a job moves on if one before it or below it is lost
        else:
            is_whole, is_named = obj not in damaged, str(obj) in report
        found["FAULT: a whole object is not saved"] |= is_whole
        found["FAULT: a loss is not named"] |= not is_named
    is_old = any(key.startswith(b"deleted/") or value == b"old" for key, value in values.items())
    return found + Counter({"FAULT: an old value came back": is_old})


def check_steps(origin: Origin, store, report: str) -> Counter[str]:
    effects.clear()
    ship(store)
    found = Counter({"FAULT: a step ran again by itself": any(what in origin.effects for what, _ in effects)})
    held = [
        job for job in store.queue(order).jobs(status="dead") if f"{job.id} of queue order is dead" in report
    ]
    if held:
        for job in held:
            job.retry()
        ship(store)
        found["FAULT: a retry has a new key"] = any(
            origin.effects.get(what, key) != key for what, key in effects
        )
    return found + Counter({"jobs held and retried": len(held)})


def try_damage(origin: Origin, seed: int) -> Counter[str]:
    """Return what has happened with one damage. The names of broken rules begin with FAULT."""
    with TemporaryDirectory() as scratch:
        folder = shutil.copytree(origin.folder, Path(scratch, "store"))
        origin.damage(folder, random.Random(seed))
        hit, found = origin.hit_keys(folder), check_backup(origin, folder)
        if origin.engine == "sqlite":
            report = "\n".join(recover_file(folder / "state.db", None, accepts_loss=True))
        else:
            report = "\n".join(recover(folder).losses)
        found["recoveries without a loss" if "in full" in report else "recoveries with a loss"] += 1
        with raftstate.connect(url_of(origin.engine, folder), timeout=60) as store:
            return found + check_rows(origin, store, hit, report) + check_steps(origin, store, report)


def faults_in(found: Counter[str]) -> list[str]:
    return [name for name in found if name.startswith("FAULT")]


def run() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=300, help="the number of damages for each engine")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--engine", choices=ENGINES)
    given, has_faults = parser.parse_args(), False
    logging.disable(logging.CRITICAL)
    for engine in [given.engine] if given.engine else ENGINES:
        with TemporaryDirectory() as scratch:
            origin, total = Origin(engine, Path(scratch, "origin")), Counter[str]()
            for seed in range(given.seed, given.seed + given.count):
                try:
                    found = try_damage(origin, seed)
                except raftstate.RaftstateError as error:
                    found = Counter([f"FAULT: {error}"])
                total += found
                if faults_in(found):
                    has_faults = True
                    print(f"{engine}, seed {seed}: {faults_in(found)}", flush=True)
        print(f"{engine}: {dict(sorted(total.items()))}", flush=True)
    return int(has_faults)


if __name__ == "__main__":
    sys.exit(run())
