"""A restore undoes nothing that it knows to be over: finished jobs, ended sessions and TTLs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.backup import chain_writer
from raftstate.admin.backup.layout import Moment, Segment, SegmentNote
from raftstate.admin.backup.lease_ends import LeaseEnds
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.testing import JobDriver
from tests.admin.backup import sites
from tests.admin.backup.random_work import Site
from tests.admin.backup.sites import Closed, done
from tests.models.queue import orders
from tests.support.commands import Run

gate = pytest.mark.gate
closed = sites.closed


@pytest.fixture
def site(
    request: pytest.FixtureRequest, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    if getattr(request, "param", "") == "encrypted":
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    site = Site(tmp_path, run, f"sqlite:///{tmp_path}/state.db")
    with site.store:
        yield site


def compact(site: Site) -> None:
    site.store.compact(site.store.put("later", b"").revision)


def statuses(store: raftstate.Client) -> dict[str, str]:
    return {job.id: job.status for job in store.jobs()}


@gate
@pytest.mark.parametrize("source", ["backup", "history", "gap", "nothing"])
def test_a_job_that_has_finished_and_expired_comes_back_dead(site: Site, source: str) -> None:
    queue = site.store.queue("q", keep=0)
    jobs = [queue.add(id=id, owner="ann", group="g") for id in ("finished", "deleted")]
    with site.store.session() as session:
        session.log_in("ann")
    site.back_up()
    revision = site.store.put("a", b"").revision - 1
    jobs[1].delete()
    queue.work(lambda job: None, until_empty=True)
    with site.store.session(session.id) as again:
        again.end()
    site.store.upkeep()
    if source in ("gap", "nothing"):
        compact(site)
    if source in ("backup", "gap"):
        site.back_up()
        compact(site)
    site.restore(
        "--owner", "ann", *([] if source in ("history", "nothing") else ["--revision", revision - 2])
    )
    is_known = source in ("backup", "history")
    assert statuses(site.store) == {"finished": "dead", "deleted": "waiting" if is_known else "dead"}
    assert ("has ended as done" if is_known else "may have finished") in str(queue.job("finished").error)
    assert list(site.store.sessions()) == []


@gate
@pytest.mark.parametrize("way", ["into", "new cluster"])
@pytest.mark.parametrize("site", ["plain", "encrypted"], indirect=True)
def test_the_parent_of_a_stopped_child_is_stopped_and_both_can_be_retried(
    site: Site, way: str, tmp_path: Path
) -> None:
    def drive(store: raftstate.Client) -> None:
        JobDriver().run({store.queue("orders"): orders.order, store.queue("packing"): orders.pack})

    queue, packing = site.store.queue("orders"), site.store.queue("packing")
    queue.add({"items": ["pen"]}, id="7", owner="ann").send("approval", True)
    JobDriver().run({queue: orders.order}, skip=0)
    site.back_up()
    revision = site.store.put("a", b"").revision
    JobDriver().run({packing: orders.pack})
    for job in [queue.job("7"), *packing.jobs()]:
        job.delete()
    site.back_up()
    url = site.url if way == "into" else f"embedded:{tmp_path / 'new'}"
    target = ["--into", url, "--only", "job:orders:7"] if way == "into" else [tmp_path / "new", "--port", 0]
    assert "2 jobs came back dead" in done(site.run("restore", site.backup, *target, "--revision", revision))
    with raftstate.connect(url, timeout=60) as store:
        drive(store)
        assert set(statuses(store).values()) == {"dead"}
        for job in [*store.queue("packing").jobs(), store.queue("orders").job("7")]:
            job.retry()
        drive(store)
        assert store.queue("orders").job("7").result(0) == "a box with a pen"


@gate
@pytest.mark.parametrize("site", ["encrypted"], indirect=True)
def test_without_master_keys_a_finished_job_is_not_restored(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.store.queue("q").add(id="7")
    site.back_up()
    revision = site.store.put("a", b"").revision
    site.run_jobs()
    site.back_up()
    url = f"sqlite:///{tmp_path}/new.db"
    with monkeypatch.context() as patched:
        patched.delenv(KEYS_VARIABLE)
        for target in ([tmp_path / "new", "--port", 0], ["--into", url, "--prefix", ""]):
            assert KEYS_VARIABLE in done(site.run("restore", site.backup, *target, "--revision", revision), 1)
    with raftstate.connect(url, timeout=60) as store:
        assert (statuses(store), (tmp_path / "new").exists()) == ({}, False)


@gate
@pytest.mark.parametrize("way", ["into", "new cluster"])
def test_time_passes_for_the_keys_in_a_backup(
    site: Site, way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key, ttl_s in (("over", 1_000), ("half", 7_200)):
        site.store.put(key, b"", lease=site.store.lease(ttl_s).grant())
    with monkeypatch.context() as patched, site.store.lock("reports", ttl=50_000):
        patched.setattr(chain_writer, "later_ms", lambda _: round(time.time() * 1_000) - 3_600_000)
        patched.setattr("raftstate.admin.backup.writer.latest", _an_hour_ago)
        site.back_up()
    url = f"embedded:{tmp_path / 'new'}"
    target = ["--into", url, "--prefix", ""] if way == "into" else [tmp_path / "new", "--port", 0]
    done(site.run("restore", site.backup, *target))
    with raftstate.connect(url, timeout=60) as store:
        assert store.get("over") is None
        assert store.lease(id=store.get("half").lease).time_to_live().remaining_s == pytest.approx(
            3_600, abs=200
        )
        assert len(store.range(prefix="reports/").kvs) == (way == "new cluster")


async def _an_hour_ago(_: Any) -> Moment:
    return Moment(0, round(time.time() * 1_000) - 3_600_000)


@pytest.mark.parametrize(
    ("ends_ms", "wanted_ms"),
    [
        ({}, [61_000, 10_000, 0]),  # the second has outlived its end, so it was renewed
        ({1: 65_000}, [65_000, 10_000, 0]),
        (None, [69_000, 10_000, 0]),  # a part of 0.8.0 rules out no renewal
    ],
)
def test_a_lease_ends_as_recorded_unless_it_may_have_been_renewed(
    ends_ms: dict[int, int] | None, wanted_ms: list[int]
) -> None:
    def note(first: int, last: int) -> SegmentNote:
        return SegmentNote(
            name="",
            first=first,
            last=last,
            records=0,
            bytes=0,
            content_bytes=0,
            sha256="",
            time_ms=last * 1_000,
        )

    ends = LeaseEnds(8)
    ends.add(note(1, 1), Segment([], {1: 60_000, 2: 1_000}, ends_ms={1: 61_000, 2: 2_000}))
    ends.add(note(2, 12), Segment([], {}, [Moment(3, 3_000), Moment(9, 9_000)], ends_ms))
    assert [ends.end_ms(lease) for lease in (1, 2, 3)] == wanted_ms


@gate
def test_a_restored_folder_has_no_key_whose_ttl_is_over(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def let_pass(seconds: int) -> None:
        now_ns = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: now_ns() + seconds * 10**9)

    url = f"sqlite:///{tmp_path}/state.db"
    with raftstate.connect(url, timeout=60) as store, store.lock("report", ttl=50):
        for ttl in 50, 200, 3_600:
            store.put(f"code/{ttl}", b"", ttl=ttl)
        done(run("backup", str(tmp_path / "backup"), "--url", url))
    let_pass(100)
    done(run("restore", str(tmp_path / "backup"), str(tmp_path / "restored")))
    let_pass(20)
    with raftstate.connect(f"embedded:{tmp_path}/restored", timeout=60) as store:
        assert [pair.key for pair in store.range(prefix="code/")] == [b"code/200", b"code/3600"]
        assert store.lease(id=store.get("code/200").lease).time_to_live().remaining_s < 95
        assert store.range(prefix="report/").count == 1  # its holder may still be at work


@gate
def test_a_key_with_another_user_s_lease_is_not_dropped_in_silence(
    closed: Closed, monkeypatch: pytest.MonkeyPatch
) -> None:
    with raftstate.connect(closed.address, token=closed.tokens["app"]) as app:
        app.put("jobs/2", b"", ttl=3_600)
    closed.owner.set_role("jobs", ["rw jobs/", r"r \x07"])
    monkeypatch.setenv("RAFTSTATE_TOKEN", closed.tokens["bob"])
    export = "export", "-", "--model", "keys", "--name", "jobs/2", "--url", closed.address
    move = "restore", f"raftstate://{closed.address}", "--into", f"sqlite:///{closed.folder}/new.db"
    for command in export, (*move, "--prefix", "jobs/"):
        assert "the right `r` for all keys" in done(closed.run(*command), 1)
