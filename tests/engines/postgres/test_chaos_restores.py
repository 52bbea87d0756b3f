"""The shop of `shop.py` while its database goes back: to a dump, or to a point in time.

The programs keep running, and so does `raftstate backup --follow`. Connections may go silent meanwhile.
"""

from __future__ import annotations

import asyncio
import itertools
import shutil
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import pytest

import raftstate
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select
from raftstate.protocol.backup_note import PREFIX
from tests.admin.backup.locations import saved
from tests.engines.postgres.shop import Database, Shop, start_clients
from tests.support.postgres_server import ON_POSTGRES, needs_pgbouncer
from tests.support.waiting import until, until_async

psycopg = pytest.importorskip("psycopg")
pytestmark = [*ON_POSTGRES, needs_pgbouncer, pytest.mark.processes]

FAULTS = ["restore over it", "restore into a new database", "recover to a point in time"]
_RECONNECT = "lost_commits=reconnect"
_IDENTITY = "select pg_postmaster_start_time(), to_regclass('raftstate.log')::oid"


class RestoredDatabase(Database):
    """Keeps the log of each past that the store has had."""

    def __init__(self, servers: ExitStack, seed: int) -> None:
        super().__init__(servers, seed, has_standby=False)
        self.primary.configure("wal_keep_size", "1GB")  # so pg_wal serves as the archive
        self._pasts: list[list[tuple[int, bytes, int, bytes]]] = []
        self._point = 0

    def draw_faults(self, rounds: int) -> list[str]:
        return [fault for _ in range(rounds) for fault in self._draw.sample(FAULTS, len(FAULTS))]

    def draw_backup_url(self) -> str:
        return self.primary.database_url + self._draw.choice(["", f"?{_RECONNECT}"])

    def save(self, fault: str) -> None:
        server = self.primary
        if "restore" in fault:
            server.run("pg_dump", f"--dbname={server.database_url}", "-Fc", "--file=dump")
            return
        server.run("pg_basebackup", f"--dbname={server.admin_url}", "-Dbase", "-cfast", "--no-sync")
        self._point += 1
        server.sql(f"select pg_create_restore_point('point{self._point}')", admin=True)

    async def go_back(self, fault: str, backup: asyncio.subprocess.Process) -> None:
        """The backup is paused until the old past is gone, so it has seen nothing that the judge lacks."""
        if self._draw.random() < 0.3:
            await self._silence()
        backup.send_signal(signal.SIGSTOP)
        self.keep_past()
        identity = self._identity()
        going = asyncio.create_task(asyncio.to_thread(self._go_back, fault, self._draw.choice([1, 3])))
        await asyncio.to_thread(until, lambda: going.done() or self._identity() != identity)
        backup.send_signal(signal.SIGCONT)
        await going

    def _identity(self) -> object:
        with suppress(psycopg.OperationalError):  # the server or the database is gone
            return self.primary.sql(_IDENTITY)
        return None

    def _go_back(self, fault: str, jobs: int) -> None:
        server = self.primary
        restore = "pg_restore", f"--dbname={server.database_url}", f"--jobs={jobs}", "--exit-on-error", "dump"
        if fault == "restore over it":
            server.run(*restore, "--clean")
        elif fault == "restore into a new database":
            server.sql("drop database app with (force)", admin=True)
            server.sql("create database app owner app", admin=True)
            server.run(*restore)
        else:
            self._recover()

    def _recover(self) -> None:
        server = self.primary
        server.kill()
        old = (server.folder / "data").rename(server.folder / "old")
        data = (server.folder / "base").rename(server.folder / "data")
        (data / "recovery.signal").touch()
        with (data / "postgresql.auto.conf").open("a") as settings:
            print(f"restore_command = 'cp {old}/pg_wal/%f %p'", file=settings)
            print(f"recovery_target_name = 'point{self._point}'", file=settings)
            print("recovery_target_action = 'promote'", file=settings)
        server.start()
        until(lambda: server.sql("select pg_is_in_recovery()") == [(False,)], "the recovery has ended")
        shutil.rmtree(old)

    def keep_past(self) -> None:
        log = "select id >> 24, key, version, value from raftstate.log where key <> '' order by id"
        self._pasts.append(self.primary.sql(log))

    def states_at(self, revision: int) -> list[dict[bytes, bytes]]:
        """Return the pairs at this revision in each past, without those of backups."""
        states = []
        for past in self._pasts:
            last = {key: value if version else None for at, key, version, value in past if at <= revision}
            states.append({k: v for k, v in last.items() if v is not None and not k.startswith(PREFIX)})
        return states


class Backups:
    """Runs `raftstate backup` into one folder, and keeps what each run that exits with 0 would restore."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self.restorable: list[tuple[int, dict[bytes, bytes]]] = []
        self.codes: Counter[int] = Counter()

    def revision(self) -> int:
        return select(Catalog(open_location(str(self._folder)))).revision

    async def start(self, url: str, *options: str) -> asyncio.subprocess.Process:
        command = "-m", "raftstate", "backup", self._folder, "--url", url, *options
        process = await asyncio.create_subprocess_exec(sys.executable, *command)
        self._stack.push_async_callback(self._end, process, signal.SIGKILL)
        return process

    async def stop(self, process: asyncio.subprocess.Process) -> None:
        self._note(await self._end(process, signal.SIGTERM))

    async def take(self, url: str) -> bool:
        """Return whether one backup succeeds. It refuses a store that is still behind the last one."""
        return self._note(await (await self.start(url)).wait())

    async def _end(self, process: asyncio.subprocess.Process, how: signal.Signals) -> int:
        with suppress(ProcessLookupError):
            process.send_signal(how)
        return await process.wait()

    def _note(self, code: int) -> bool:
        self.codes[code] += 1
        if code == 0:
            self.restorable.append((self.revision(), saved(open_location(str(self._folder)))))
        return code == 0


async def suffer(fault: str, database: RestoredDatabase, shop: Shop, backups: Backups) -> None:
    following = await backups.start(database.draw_backup_url(), "--follow")
    await asyncio.to_thread(database.save, fault)
    await shop.advance()
    [(lost,)] = database.primary.sql("select max(id) >> 24 from raftstate.log")
    await until_async(lambda: backups.revision() >= lost, "the backup has revisions that will be lost")
    await database.go_back(fault, following)
    await shop.advance()
    await backups.stop(following)
    await until_async(lambda: backups.take(database.primary.database_url), "a backup succeeds")


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 4, marks=pytest.mark.prove)])
async def test_each_order_has_its_job_no_worker_ends_and_backups_restore_a_real_state(
    seed: int, rounds: int, tmp_path: Path
) -> None:
    async with AsyncExitStack() as stack:
        database = RestoredDatabase(stack.enter_context(ExitStack()), seed)
        shop, backups = Shop(psycopg.DatabaseError), Backups(tmp_path / "backup", stack)
        clients = await start_clients(database, stack, f"&{_RECONNECT}")
        for store, _ in clients:  # a worker that has ended raises its error when the stack closes
            await stack.enter_async_context(store.queue("mail").worker(shop.mail, ttl=5))
        assert await backups.take(database.primary.database_url)
        async with asyncio.TaskGroup() as tasks:
            for work in itertools.starmap(shop.take_orders, clients):
                tasks.create_task(work)
            for fault in database.draw_faults(rounds):
                await suffer(fault, database, shop, backups)
            shop.is_open = False
        orders = {id for (id,) in database.primary.sql("table orders")}
        async with raftstate.connect_async(database.primary.database_url, timeout=60) as judge:

            async def are_all_done() -> bool:
                stats = await judge.queue("mail").stats()
                return stats.done >= len(orders) and not stats.waiting + stats.running

            await until_async(are_all_done)
            jobs = Counter([job.data async for job in judge.queue("mail").jobs()])
        database.keep_past()
        assert database.primary.sql("table raftstate.pending") == []
    lost = shop.acknowledged - orders
    print(f"{len(orders)} orders, {len(lost)} more were undone; exit codes of backups: {dict(backups.codes)}")
    assert lost
    assert {id: jobs[id] for id in orders} == dict.fromkeys(orders, 1)
    assert orders <= set(shop.runs)
    assert [at for at, pairs in backups.restorable if pairs not in database.states_at(at)] == []
