"""A location with --keep levels off, and restarts of the backup's service don't shorten its past."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftstate._connect import connect
from raftstate.admin.backup import retention, writer
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import Moment
from raftstate.admin.backup.locations import Files, RefusedError
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select
from raftstate.admin.backup.retention import kept_points
from raftstate.client import AsyncClient
from tests.admin.backup.conftest import take
from tests.admin.backup.sites import done
from tests.support.commands import Run

DAY_S = 86_400
DAY_MS = DAY_S * 1_000


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A store whose backup service is stopped after its first backup."""

    async def stop(*_: object, **__: object) -> None:
        raise asyncio.CancelledError

    monkeypatch.setattr(writer.Backup, "_extend_until_cancelled", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(writer.Backup, "follow", stop)
    url = f"sqlite:///{tmp_path}/state.db"
    with connect(url) as store:
        store.put("k", b"")
    return url


def set_day(monkeypatch: pytest.MonkeyPatch, day: float) -> None:
    """Set the time of the next restore points."""
    clock = SimpleNamespace(time_ns=lambda: round(day * DAY_MS) * 1_000_000, monotonic=time.monotonic)
    monkeypatch.setattr(writer, "time", clock)


def days_by_chain(location: Path) -> list[list[float]]:
    chains = Catalog(open_location(str(location))).chains()
    return [[point.time_ms / DAY_MS for point in chain.points] for chain in chains]


@pytest.mark.gate
def test_restarts_of_a_service_push_out_no_backup_of_an_earlier_day(
    url: str, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = tmp_path / "backup"

    def start(day: float, *options: str) -> None:
        set_day(monkeypatch, day)
        done(run("backup", location, "--url", url, "--every", "1d", "--keep", 3, *options))

    for day in (1, 2, 3):
        start(day, "--full")
    for day in (3.25, 3.5, 3.75):
        start(day)
    assert days_by_chain(location) == [[1], [2], [3, 3.25, 3.5, 3.75]]
    start(4)
    assert days_by_chain(location) == [[2], [3, 3.25, 3.5, 3.75, 4]]


@pytest.mark.parametrize("every_s", [0, DAY_S])
def test_without_restarts_exactly_the_newest_points_are_kept(every_s: float) -> None:
    points = [Moment(day, day * (DAY_MS + 3_600_000)) for day in range(60)]  # a backup takes an hour
    assert kept_points(points, 14, every_s) == set(points[-14:])


@pytest.mark.gate
def test_the_list_of_a_chain_stops_growing_and_all_its_revisions_stay(
    url: str, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "POINTS_LISTED", 3)
    location = tmp_path / "backup"
    for day in (1, 2, 3, 3.25, 3.5, 3.75):
        set_day(monkeypatch, day)
        done(run("backup", location, "--url", url, "--every", "1d", "--keep", 2))
    assert days_by_chain(location) == [[2, 3.25, 3.5, 3.75]]
    catalog = Catalog(open_location(str(location)))
    first = catalog.chains()[0].base_revision
    assert select(catalog, first).revision == first
    set_day(monkeypatch, 4)
    done(run("backup", location, "--url", url))
    assert days_by_chain(location) == [[2, 3.25, 3.5, 3.75, 4]]


@pytest.mark.gate
async def test_a_backup_removes_the_marks_of_readers_that_were_killed_long_ago(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    await take(client, files)
    now_ms = time.time_ns() // 1_000_000
    old, recent = f"reading/{now_ms - 2 * DAY_MS}-00", f"reading/{now_ms}-00"
    for path in (old, recent):
        files.write(path, b"")

    def refuse(path: str) -> None:
        raise RefusedError(f"can't remove {path}")

    warnings: list[str] = []
    with monkeypatch.context() as patch:
        patch.setattr(files, "remove", refuse)  # the marks may be another user's
        async with writer.begin_backup(client, files, warn=warnings.append) as backup:
            await backup.take()
            await backup.take()
    assert warnings == [f"can't remove {old}. A killed restore or `backup verify` has left it; delete it"]
    await take(client, files)
    assert files.list("reading") == [recent]
