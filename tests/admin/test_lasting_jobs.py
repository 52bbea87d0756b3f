"""The tools keep or remove all of a job: its labels, messages, message ids, rounds and a schedule's runs."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.encryption import keys, managing, migration
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.engines.sqlite import cleanup, writer
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.objects.encrypt_rows import Mover
from raftstate.models.objects.registry import Objects
from raftstate.models.queue.stored.labels import label_hash
from tests.admin import lasting_jobs
from tests.admin.lasting_jobs import MARK, check_going_on, labels_of, seen
from tests.admin.offline.sqlite_damage import damage_rows
from tests.support.commands import Run
from tests.support.postgres_server import ON_POSTGRES

OWNERS = ANN, BOB = "ann", "bob"
MASTER = new_master_key("one")
Filled = Callable[[str], tuple[Path, dict[str, Any]]]
"""Returns the folder of a "plain" or an "encrypted" store with the jobs, and what `seen` shows there."""
gate, slow = pytest.mark.gate, pytest.mark.slow
WITH_AND_WITHOUT_KEYS = pytest.mark.parametrize(
    "site", ["plain", pytest.param("encrypted", marks=slow)], indirect=True
)


class Site:
    """A SQLite file with the jobs of two owners, and the commands. `before`: what `seen` has shown."""

    def __init__(self, folder: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self._run, self._monkeypatch = folder, run, monkeypatch
        self.file, self.backup = folder / "store.db", folder / "backup"
        self.url = f"sqlite:///{self.file}"
        self.before: dict[str, Any] = {}

    def use_keys(self, *masters: str) -> None:
        self._monkeypatch.setenv(KEYS_VARIABLE, ",".join(masters))

    def connect(self, url: str | None = None, **options: Any) -> raftstate.Client:
        return raftstate.connect(url or self.url, timeout=60, **options)

    def run(self, *arguments: object) -> bytes:
        done = self._run(*arguments, *(() if arguments[0] == "recover" else ("--timeout", 60)))
        assert done.code == 0, done
        return done.out

    def check(self, url: str | None = None, owners: tuple[str, ...] = OWNERS) -> None:
        """Check that a store has the jobs of just these owners, in all their lists, and that they go on."""
        with self.connect(url) as store:
            for owner in OWNERS:
                assert seen(store, owner) == (self.before[owner] if owner in owners else {})
            listed = _label_keys(store)
            assert len(listed) == 7 * len(owners)  # one for each job, and the loop's own
            store._run(Objects(store._async).repair_lists())
            assert _label_keys(store) == listed
            check_going_on(store, owners[0])

    def files_with_labels(self) -> set[str]:
        """Return the files that have a label, or its hash without a key. No store may be open."""
        labels = {each for owner in OWNERS for each in lasting_jobs.all_labels(owner)}
        hashes = [label_hash(None, *each) for each in labels]
        wanted = [MARK.encode(), *hashes, *(pack((each,))[1:-1] for each in hashes)]
        files = [path for path in self.folder.rglob("*") if path.is_file()]
        return {path.name for path in files if any(map(path.read_bytes().__contains__, wanted))}


def _queue_rows(store: raftstate.Client) -> list[raftstate.KeyValue]:
    return [row for row in store.scan() if row.key.startswith(pack(("queue",)))]


def _label_keys(store: raftstate.Client) -> list[bytes]:
    return [row.key for row in _queue_rows(store) if unpack(row.key)[2] == "label"]


@pytest.fixture(scope="module")
def filled(tmp_path_factory: pytest.TempPathFactory) -> Filled:
    @cache
    def fill(form: str) -> tuple[Path, dict[str, Any]]:
        folder = tmp_path_factory.mktemp(form)
        with raftstate.connect(f"sqlite:///{folder}/store.db", timeout=60) as store:
            lasting_jobs.fill(store, *OWNERS)
            before = {owner: seen(store, owner) for owner in OWNERS}
        assert [len(each) for each in before.values()] == [6, 6]
        return folder, before

    return fill


@pytest.fixture
def site(
    request: pytest.FixtureRequest, filled: Filled, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> Site:
    monkeypatch.setattr(keys, "TRUST_S", 0.1)
    monkeypatch.setattr(cleanup, "SWEEP_DELAY_MS", 0)
    monkeypatch.setattr(writer, "CLEANUP_S", 0.01)
    monkeypatch.delenv(KEYS_VARIABLE, raising=False)
    site, form = Site(tmp_path, run, monkeypatch), getattr(request, "param", "plain")
    if form == "encrypted":
        site.use_keys(MASTER)
    folder, site.before = filled(form)
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    return site


# ---- backups and moves


@gate
@WITH_AND_WITHOUT_KEYS
def test_a_new_cluster_from_a_backup_has_all(site: Site) -> None:
    site.run("backup", site.backup, "--url", site.url)
    site.run("restore", site.backup, site.folder / "new")
    site.check(f"embedded:{site.folder / 'new'}")


@pytest.mark.gate
@WITH_AND_WITHOUT_KEYS
def test_an_owner_s_jobs_come_back_over_changed_and_deleted_ones(site: Site) -> None:
    site.run("backup", site.backup, "--url", site.url)
    with site.connect() as store:
        check_going_on(store, ANN)
        for job in list(store.jobs(owner=ANN)):
            if job.queue != "subscription":
                job.delete()
    site.run("restore", site.backup, "--into", site.url, "--owner", ANN, "--overwrite")
    with site.connect() as store:
        stopped = list(store.jobs(owner=ANN, status="dead"))
        assert sorted(job.id.partition("@")[0] for job in stopped) == ["ann unread", "ann yearly"]
        for job in stopped:
            job.retry()
        assert seen(store, ANN) == site.before[ANN]
        assert list(store.jobs(labels={"paid": f"{MARK} may"})) == []
        assert len(_label_keys(store)) == 14
        check_going_on(store, ANN)


@pytest.mark.slow
@gate
@WITH_AND_WITHOUT_KEYS
def test_single_jobs_come_back(site: Site) -> None:
    site.run("backup", site.backup, "--url", site.url)
    with site.connect() as store:
        jobs = list(store.jobs(labels=labels_of(ANN)))
        for job in jobs:
            job.delete()
        assert len(_label_keys(store)) == 7
    names = [f"--only=job:{job.queue}:{job.id}" for job in jobs]
    site.run("restore", site.backup, "--into", site.url, *names)
    site.check()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("site", "engine"),
    [
        pytest.param("plain", "folder", marks=gate),
        pytest.param("encrypted", "folder", marks=slow),
        pytest.param("plain", "postgres", marks=ON_POSTGRES),
        pytest.param("encrypted", "postgres", marks=ON_POSTGRES),
    ],
    indirect=["site"],
)
def test_a_move_to_another_engine_and_back_keeps_all(
    site: Site, engine: str, request: pytest.FixtureRequest
) -> None:
    is_folder, back = engine == "folder", f"sqlite:///{site.folder}/back.db"
    other = f"embedded:{site.folder}/other" if is_folder else request.getfixturevalue("postgres").new_url()
    for source, target in ((site.url, other), (other, back)):
        site.run("restore", source, "--into", target, "--prefix", "")
    site.check(other)
    site.check(back)


# ---- export and import


@pytest.mark.gate
@pytest.mark.parametrize(
    ("site", "target_has_keys"),
    [
        ("plain", False),
        pytest.param("plain", True, marks=gate),
        pytest.param("encrypted", False, marks=slow),
        pytest.param("encrypted", True, marks=slow),
    ],
    indirect=["site"],
)
def test_an_import_has_all(site: Site, target_has_keys: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    file, target = site.folder / "export.jsonl", f"sqlite:///{site.folder}/target.db"
    site.run("export", file, "--owner", ANN, "--url", site.url)
    monkeypatch.delenv(KEYS_VARIABLE, raising=False)
    if target_has_keys:
        site.use_keys(new_master_key("other"))
    site.run("import", file, "--url", target)
    site.check(target, (ANN,))
    assert ("target.db" in site.files_with_labels()) != target_has_keys


@pytest.mark.slow
@gate
@WITH_AND_WITHOUT_KEYS
def test_an_import_replaces_jobs_with_other_labels(site: Site) -> None:
    file = site.folder / "export.jsonl"
    site.run("export", file, "--url", site.url)
    with site.connect() as store:
        assert lasting_jobs.send(store, ANN, "loop", "may")
        assert lasting_jobs.send(store, ANN, "done", "later")
        lasting_jobs.work(store)
        store.queue("report").add(id="ann plain", owner=ANN, labels={"new": MARK}, replace=True)
        store.queue("report").add(id="bob plain", owner=BOB, replace=True)
    site.run("import", file, "--replace", "--url", site.url)
    site.check()


# ---- keys


@pytest.mark.gate
@pytest.mark.parametrize("site", ["encrypted"], indirect=True)
def test_no_file_has_a_label_and_a_rotation_keeps_all(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.run("backup", site.backup, "--url", site.url)
    assert site.files_with_labels() == set()
    _check_backup_has_no_label(site)

    two = new_master_key("two")
    monkeypatch.setenv(KEYS_VARIABLE, two, prepend=",")
    site.run("keys", "rotate", "--to", "two", "--url", site.url)
    site.use_keys(two)
    site.check()
    assert site.files_with_labels() == set()


def _check_backup_has_no_label(site: Site) -> None:
    """A backup is compressed, so look at a store that is restored from it."""
    site.run("restore", site.backup, "--into", f"sqlite:///{site.folder}/restored.db", "--prefix", "")
    assert (site.folder / "restored.db").exists()
    assert site.files_with_labels() == set()


@gate
def test_a_move_to_encryption_keeps_all_and_leaves_no_label(site: Site) -> None:
    assert "store.db" in site.files_with_labels()
    site.use_keys(MASTER)
    site.run("keys", "init", "--move", "--wait", "--url", site.url)
    site.run("backup", site.backup, "--url", site.url)
    _check_backup_has_no_label(site)
    _forget(site, BOB)
    site.check(owners=(ANN,))


@pytest.mark.slow
@gate
def test_a_search_finds_all_at_each_point_of_a_move(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def search_and_prepare(mover: Mover, row: raftstate.KeyValue, is_clear: bool) -> Any:
        if is_clear and row.key in in_clear:
            async with one_at_a_time:
                found.append({job.id async for job in store._async.jobs(labels=labels_of(ANN))})
                still = {each.key async for each in store._async.scan(keys_only=True)}
                left.add(len(in_clear & still))
        return await prepare(mover, row, is_clear)

    found, left, prepare, one_at_a_time = list[set[str]](), set[int](), Mover.prepare, asyncio.Lock()
    monkeypatch.setattr(Mover, "prepare", search_and_prepare)
    site.use_keys(MASTER)
    site.run("keys", "init", "--url", site.url)
    with site.connect() as store:
        in_clear = set(_label_keys(store))
        assert seen(store, ANN) == site.before[ANN]
        store._run(migration.move(store._async, lambda _: None))
    assert found == [set(site.before[ANN])] * max(len(found), len(in_clear))
    assert any(0 < count < len(in_clear) for count in left), "no search has come halfway"


@pytest.mark.slow
@gate
def test_jobs_go_on_during_a_move_and_leave_no_label(site: Site) -> None:
    site.use_keys(MASTER)
    with site.connect() as store:
        store._run(managing.init(store._async.encryption))
        store._run(migration._set_phase(store._async.encryption, "moving"))
        check_going_on(store, ANN)
        store.queue("report").job("bob plain").delete()
        during = {owner: seen(store, owner) for owner in OWNERS}
    site.run("keys", "init", "--move", "--wait", "--url", site.url)
    assert site.files_with_labels() == set()
    with site.connect() as store:
        assert {owner: seen(store, owner) for owner in OWNERS} == during
    _forget(site, *OWNERS)


def _forget(site: Site, *owners: str, plain: bool = False) -> None:
    """Forget owners, and check that only rows of the others and of the queues themselves are left."""
    with site.connect() as store:
        others = {job.id for owner in OWNERS if owner not in owners for job in store.jobs(owner=owner)}
        for owner in owners:
            store.forget(owner, plain=plain)
    with site.connect(keys=False) as raw:
        left = [unpack(row.key)[2:] for row in _queue_rows(raw)]
    others |= {f"schedule {id}" for id in others}
    assert [names for names in left if names[0] != "workers" and not others & set(names)] == []


@pytest.mark.gate
@pytest.mark.parametrize("site", [pytest.param("plain", marks=gate), "encrypted"], indirect=True)
def test_forget_leaves_no_row(site: Site, request: pytest.FixtureRequest) -> None:
    is_plain = request.node.callspec.params["site"] == "plain"
    with site.connect() as store:  # a sender leaves a mark for a job that waits for its turn
        queue = store.queue("grouped")
        for id in ("first", "second"):
            queue.add(id=id, group="g", owner=BOB)
        queue.send_or_add("second", "event", owner=BOB)
    _forget(site, BOB, plain=is_plain)
    site.check(owners=(ANN,))


# ---- recover


@pytest.mark.slow
@gate
@WITH_AND_WITHOUT_KEYS
def test_recover_rebuilds_the_lists_of_labels_and_of_waiting_jobs(site: Site) -> None:
    for queue in ("subscription", "webhook", "report"):
        damage_rows(site.file, "queue", queue, "label")
        damage_rows(site.file, "queue", queue, "waiting")
    site.run("recover", site.file, "--accept-loss")
    site.check()


@gate
def test_recover_takes_a_lost_job_out_of_the_searches(site: Site) -> None:
    damage_rows(site.file, "queue", "report", "record", "bob plain")
    damage_rows(site.file, "queue", "webhook", "of", "bob done", "with labels")
    losses = json.loads(site.run("recover", site.file, "--accept-loss", "--json"))["losses"]
    assert losses[:2] == [
        "job bob done of queue webhook stays done, but it has lost a row 'with labels'",
        "job bob plain of queue report is lost",
    ]
    with site.connect() as store:
        assert set(site.before[BOB]) - set(seen(store, BOB)) == {"bob plain", "bob done"}
        assert len(_label_keys(store)) == 12
        check_going_on(store, ANN)


@pytest.mark.slow
@gate
def test_a_job_that_recover_has_stopped_reads_its_messages_after_a_retry(site: Site) -> None:
    damage_rows(site.file, "queue", "webhook", "of", "ann unread", "message id", "first")
    site.run("recover", site.file, "--accept-loss")
    with site.connect() as store:
        [job] = store.jobs(labels=labels_of(ANN), status="dead")
        assert job.id == "ann unread"
        job.retry()
        check_going_on(store, ANN)
