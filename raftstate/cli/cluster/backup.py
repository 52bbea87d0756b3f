"""backup: copies of a cluster in a folder or a bucket."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import Annotated, Any

import click
from click.exceptions import Exit

from raftstate._connect import connect_async
from raftstate._util.shell import quoted
from raftstate.admin.backup.catalog import LOCATION_LOST, Catalog
from raftstate.admin.backup.chain_writer import Progress
from raftstate.admin.backup.layout import Chain
from raftstate.admin.backup.locations import Files, NoRoomError
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select, time_text, verify
from raftstate.admin.backup.status_notes import note_failure
from raftstate.admin.backup.writer import STORE_S, Backup, LocationInUseError, begin_backup
from raftstate.admin.looking import allow_making, require_store
from raftstate.admin.units import size_text
from raftstate.cli import EXIT_INTERRUPTED
from raftstate.cli._shared.common import (
    ProgressPrinter,
    interrupted_once,
    new_table,
    print_json,
    print_table,
    program,
    tell,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client.connection.engine import CLUSTER, engine_of
from raftstate.client.connection.url import endpoints_of
from raftstate.client.runtime.event_loops import runner_for
from raftstate.errors import DataLossError, InvalidArgumentError, OutOfRangeError, RaftstateError
from raftstate.models.base.filters import seconds_of

FOLLOW_S = 1.0
"""With --follow, changes are stored after this time at the latest. Storing takes additional time."""
EVERY_S_DEFAULT = 3_600.0
NICENESS = 5
"""On a busy processor, a backup gets a third of another process's time. With less, it might never end."""

_STOP_SIGNALS = () if sys.platform == "win32" else (signal.SIGINT, signal.SIGTERM)
"""Windows' event loops handle no signals. There, asyncio cancels at Ctrl-C, and raises KeyboardInterrupt."""

MachineIdentityOption = Annotated[
    bool,
    Option(
        "--machine-identity",
        help="For a bucket: if the environment has no credentials, use those that the cloud gives this"
        " machine, from its metadata service.",
    ),
]


def backup(
    options: ClusterOptions,
    to: Annotated[str, Argument(metavar="TO|list|verify")],
    place: Annotated[str | None, Argument(metavar="FROM")] = None,
    every: Annotated[str | None, Option(metavar="TIME", show_default="once")] = None,
    follow: bool = False,
    keep: Annotated[int | None, Option(min=1, show_default="all")] = None,
    full: bool = False,
    full_every: Annotated[str | None, Option(metavar="TIME", show_default="when needed")] = None,
    with_users: Annotated[bool, Option("--with-users/--open")] = True,
    machine_identity: MachineIdentityOption = False,
) -> None:
    """Back up a store's data while it runs.

    The first backup copies everything, and later ones only what has changed. If one is interrupted, the next
    one continues it. `list` shows what can be restored. `verify` reads everything, and exits with code 1 if
    something is damaged. For an etcd, use `etcdctl snapshot save`.

    Each backup reads the first byte of each file that a restore needs. If one is missing or archived, it
    copies everything again. So after exit code 0, each needed file is there and can be read. --follow and
    --every check that at least once an hour. Only `verify` finds damage inside a file.

    During a new full copy, the old one keeps getting changes, and can be restored. The cluster records the
    outcome of each backup under raftstate/backup/. The alert about a failure ends when a backup into the same
    location succeeds, after 26 hours, or when you delete the note that `doctor` names. After a restore, the
    alert about age fires until the new cluster has a backup of its own.

    A location belongs to one cluster, and refuses any other before it changes a file. It also refuses one
    that has begun anew with the same id.

    For an encrypted store, --follow writes the whole key file whenever a key changes. With a steady flow of
    new owners, --every writes far less. A backup refuses to run if the cluster has lost encryption keys,
    as on an old copy of its data.

    Each backup compares its number of keys with the store's. If they differ, it copies everything again. If
    they still differ, it drops that copy and fails; older backups stay. On SQLite, it also reads all keys,
    and fails if the file has lost some.

    A store may be rolled back to an old copy, for example by PostgreSQL's own restore. If its revision is
    still below the backup's, the backup refuses to run: restore the newer data, or give another location. If
    its revision is already higher, the backup warns and copies everything again. Older backups keep the
    changes that the store has lost. --follow and --every exit with an error if the store loses what they have
    stored; run them again.

    A new full copy is due when the saved changes exceed both the last full copy and 64 MiB. --keep removes a
    full copy only together with all its changes, and never the newest one that can be read.

    With --every or --follow, each start takes a backup at once. So that restarts don't push out older
    backups, --keep also keeps the last backup of each of that many periods. Of the backups that --keep
    doesn't need, `list` shows at most 1,000 for each full copy, but each revision can still be restored.

    After damage or an early compaction, later changes can be restored only once the new full copy is
    complete. If a new full copy is due but there is no space for it, the backup warns, and keeps adding
    changes to the old one. But it fails if --full or --full-every has asked for that copy.

    --keep removes nothing while a restore or `verify` runs, or for a day after one was killed. To end that
    wait, delete the folder `reading` in the location. After a backup was killed, the next one may wait some
    ten seconds for its lock.

    Args:
        to: Where to store the backup: a folder, s3://BUCKET/PATH, gs://... or az://... Or `list` or `verify`,
            followed by FROM.
        place: For `list` and `verify`: where the backup is.
        every: Keep running, with a backup every 30m, 1h, 1d, ...
        follow: Keep running, and store each change within seconds of its commit.
        keep: Keep at least this many of the newest backups, and remove what they don't need.
        full: Copy everything again, not only what has changed.
        full_every: Copy everything again once the last full copy is this old, such as 7d. For a bucket, give
            less than the age at which it archives or deletes files.
        with_users: Whether to save the users, their roles and the hashes of their tokens. Without them, a
            restored cluster is open, as a copy for tests may be. A location that has users keeps them.
    """
    if place is None:
        if to in ("list", "verify"):
            raise InvalidArgumentError(
                f"`backup {to}` needs the location of the backup; to back up into a folder named {to!r}, give"
                f" ./{to}"
            )
        every_s = EVERY_S_DEFAULT if follow else None
        if every:
            every_s = _seconds(every, "every")
        full_every_s = inf if full_every is None else _seconds(full_every, "full-every")
        if every_s is not None:
            every_s = min(every_s, full_every_s)
        require_store(options.url)
        _yield_to_nodes(options.url)
        # One event loop for both: gRPC prints a traceback if it meets a call of a loop that is closed.
        with runner_for(options.url) as runner, _recording_failure(to, options, runner):
            files = open_location(to, machine_identity=machine_identity)
            _run_backups(
                files,
                options,
                every_s,
                follow=follow,
                keep=keep,
                full=full,
                full_every_s=full_every_s,
                with_users=with_users,
                run_on_loop=runner.run,
            )
        return
    if to not in ("list", "verify"):
        raise InvalidArgumentError(
            f"give one location, or `list` or `verify` and a location, not {to!r} and {place!r}"
        )
    if every or follow or keep or full or full_every or not with_users:
        raise InvalidArgumentError(
            f"`backup {to}` does not take --every, --follow, --keep, --full, --full-every or --open"
        )
    catalog = Catalog(open_location(place, machine_identity=machine_identity))
    if to == "list":
        _list(catalog, json=options.json)
    else:
        _verify(catalog, json=options.json)


def _seconds(text: str, option: str) -> float:
    seconds = seconds_of(text)
    if not seconds:
        raise InvalidArgumentError(
            f"--{option} takes a time such as 30m, 1h or 1d, not {text!r}", field=option.replace("-", "_")
        )
    return seconds


# ---- taking


def _yield_to_nodes(url: str | None) -> None:
    """Lower the priority of a cluster's backup, which often runs beside a node. On other stores, programs may
    wait for this process, because it hosts their folder or holds their database's lock.
    """
    if sys.platform != "win32" and engine_of(endpoints_of(url)) is CLUSTER:
        with suppress(OSError):  # a sandbox may forbid it
            os.nice(NICENESS)


@contextmanager
def _recording_failure(to: str, options: ClusterOptions, runner: asyncio.Runner) -> Iterator[None]:
    """If the backup in this context fails, note that in the cluster. Its nodes export it for an alert."""
    try:
        yield
    except (Exit, LocationInUseError):  # interrupted, or left to the backup that is running
        raise
    except Exception as error:
        with suppress(RaftstateError):  # if the cluster can't be told, the first error still matters more
            runner.run(_note_failure(to, options, error))
        raise


async def _note_failure(to: str, options: ClusterOptions, error: Exception) -> None:
    for each in _STOP_SIGNALS:
        asyncio.get_running_loop().remove_signal_handler(each)  # the backup that they would cancel is over
    async with connect_async(options.url, timeout=options.timeout, keys=False) as client:
        allow_making(client, False)  # the store may be gone, and a new one would be in the way of a restore
        await note_failure(client, to, error)


def _run_backups(
    files: Files,
    options: ClusterOptions,
    every_s: float | None,
    *,
    follow: bool,
    keep: int | None,
    full: bool,
    full_every_s: float = inf,
    with_users: bool = True,
    run_on_loop: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run,
) -> None:
    store_s = FOLLOW_S if follow else min(STORE_S, every_s or STORE_S)

    print_progress = ProgressPrinter()
    backup: Backup | None = None
    has_finished_one = False

    def progress(done: Progress) -> None:
        print_progress(f"copied {done.keys:,} of {done.keys_total:,} keys, {size_text(done.bytes)}")

    async def run() -> None:
        nonlocal backup, has_finished_one
        task = asyncio.current_task()
        assert task is not None
        for each in _STOP_SIGNALS:
            asyncio.get_running_loop().add_signal_handler(each, task.cancel)
        async with (
            connect_async(options.url, timeout=options.timeout, keys=False) as client,
            begin_backup(client, files, warn=tell, progress=progress, with_users=with_users) as backup,
        ):
            take = partial(
                backup.take, store_s=store_s, base_age_s_max=full_every_s, keep=keep, every_s=every_s or 0
            )
            removed = 0 if keep is None else len(await backup.prune(keep, every_s or 0))  # make room first
            chain = await take(full=full)
            has_finished_one = True
            while True:
                removed += 0 if keep is None else len(await backup.prune(keep, every_s or 0))
                _report(files, chain, removed, json=options.json)
                removed = 0
                if every_s is None:
                    return
                try:
                    await backup.follow(chain, for_s=every_s, store_s=store_s)
                except OutOfRangeError:
                    tell("some changes were compacted before they could be stored")
                except (DataLossError, NoRoomError) as error:
                    # `take` copies everything again if a segment can't be read, and makes room.
                    tell(error.message)
                chain = await take()

    try:
        run_on_loop(run())
    except (asyncio.CancelledError, KeyboardInterrupt):
        if backup is not None and backup.has_chain is False:
            tell(
                "stopped before the first full copy was complete, so nothing can be restored from"
                f" {files.name} yet; run the backup again"
            )
        elif every_s is not None and not has_finished_one:
            tell(
                "stopped before this run had finished a backup. To see what can be restored: "
                f" {program()} backup list {quoted(files.name)}"
            )
        if every_s is None:
            raise Exit(EXIT_INTERRUPTED) from None


def _report(files: Files, chain: Chain, removed: int, *, json: bool) -> None:
    point = chain.points[-1]
    if json:
        print_json({"place": files.name, **_fields(chain), "removed": removed})
        return
    stored = sum(segment.bytes for segment in chain.segments)
    click.echo(
        f"stored revision {point.revision:,} in {files.name}, with all changes since"
        f" {chain.base_revision:,}: {size_text(stored)}"
    )
    sys.stdout.flush()


# ---- listing and verifying


def _fields(chain: Chain) -> dict[str, object]:
    return {
        "first_revision": chain.base_revision,
        "last_revision": chain.last,
        "keys": sum(segment.records for segment in chain.base),
        "changes": sum(segment.records for segment in chain.changes),
        "bytes": sum(segment.bytes for segment in chain.segments),
        "backups": [{"revision": point.revision, "time_ms": point.time_ms} for point in chain.points],
    }


def warn_of_skipped(catalog: Catalog) -> None:
    """Name the folders that a catalog has left out, because it can't read their lists."""
    for why in catalog.skipped.values():
        tell(f"an older backup is left out: {why}")
    for doubt in catalog.doubts:
        tell(doubt)


def _list(catalog: Catalog, *, json: bool) -> None:
    cluster_id = catalog.cluster_id()
    chains = catalog.chains()
    warn_of_skipped(catalog)
    problems = [catalog.why_unreadable(chain) for chain in chains]
    for chain, why in zip(chains, problems, strict=True):
        if why:
            tell(f"not all of revisions {chain.base_revision:,} to {chain.last:,} can be restored now: {why}")
    if json:
        listed = [_fields(chain) | {"readable": not why} for chain, why in zip(chains, problems, strict=True)]
        print_json({"cluster_id": f"{cluster_id:016x}", "chains": listed})
        return
    if not chains:
        click.echo(f"no backup in {catalog.files.name} is finished yet")
        return
    numbers = ("revision", "restores from", "size so far")
    table = new_table("backup", *numbers, right=numbers)
    for chain in chains:
        for point in chain.points:
            size = sum(segment.bytes for segment in chain.segments if segment.first <= point.revision)
            table.add_row(
                time_text(point.time_ms), f"{point.revision:,}", f"{chain.base_revision:,}", size_text(size)
            )
    print_table(table)


def _verify(catalog: Catalog, *, json: bool) -> None:
    damaged: list[Chain] = []
    with interrupted_once():
        chains, problems = verify(catalog, warn=tell, damaged=damaged.append)
    if json:
        print_json({"ok": not problems, "problems": problems, "chains": [_fields(chain) for chain in chains]})
    else:
        for chain in chains:
            click.echo(f"read     revisions {chain.base_revision:,} to {chain.last:,}")
        for problem in problems:
            click.echo(f"DAMAGE   {problem}")
        if not problems:
            click.echo("no damage found")
        elif not any(LOCATION_LOST in problem for problem in problems):
            click.echo(_remedy(catalog, chains, damaged))
    if problems:
        raise Exit(1)


def _remedy(catalog: Catalog, chains: list[Chain], damaged: list[Chain]) -> str:
    """Return the next step after `verify` has found damage."""
    command = f"{program()} backup {quoted(catalog.files.name)}"
    if not chains or chains[-1] in damaged:
        return f"To copy everything again:  {command} --full"
    try:
        select(catalog)
    except DataLossError:  # the newest list or the key file is lost, as `verify` has said
        return f"To make a backup that can be restored:  {command}"
    whole = f"The newest backup is whole: revisions {chains[-1].base_revision:,} to {chains[-1].last:,}."
    if damaged:
        return f"{whole}\nTo remove all older backups, and the damaged ones with them:  {command} --keep 1"
    return whole
