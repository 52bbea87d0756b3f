"""The command on PostgreSQL: status, doctor, demo, the web UI, backups, and moves between engines."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest

import raftstate
from raftstate.admin.doctor import postgres as doctor
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.support.commands import Run
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.support.postgres_server import ON_POSTGRES, PostgresServer
from tests.support.waiting import until
from tests.ui.serving import serving

pytestmark = ON_POSTGRES


def checks(run: Run, url: str) -> dict[str, str]:
    return {
        each["check"]: each["verdict"]
        for each in json.loads(run("doctor", "--url", url, "--json").out)["checks"]
    }


def test_doctor_says_if_the_role_may_not_make_the_store(run: Run, postgres: PostgresServer) -> None:
    assert checks(run, postgres.database_url.removesuffix("app") + "postgres") == {"postgres": "failed"}


def test_status_and_doctor(
    run: Run, postgres: PostgresServer, url: str, schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import psycopg

    assert checks(run, url)["postgres"] == "note"
    assert run("put", "--url", url, "--timeout", 60, "a", "1").code == 0
    status = run("status", "--url", url)
    assert b"PostgreSQL" in status.out
    assert postgres.password.encode() not in status.out + run("status", "--url", url, "--json").out
    well = {
        "durability": "ok",
        "synchronous standby": "note",
        "vacuum": "ok",
        "old snapshots": "ok",
        "backup": "note",
    }
    assert checks(run, url).items() >= well.items()
    postgres.sql(f"alter table {schema}.log set (autovacuum_enabled = off)")
    monkeypatch.setattr(doctor, "SNAPSHOT_TRANSACTIONS_MAX", 0)
    with psycopg.connect(postgres.database_url) as old:
        old.execute("set transaction isolation level repeatable read; select 1")
        run("put", "--url", url, "a", "2")
        assert checks(run, url).items() >= (well | {"vacuum": "failed", "old snapshots": "warning"}).items()


def test_the_demo_kills_its_worker_and_leaves_nothing(run: Run, url: str, tmp_path: Path) -> None:
    for number in range(30):
        (tmp_path / str(number)).write_text(str(number))
    done = run("demo", tmp_path, "--url", url, "--json", "-")
    outcome = json.loads(done.out)
    assert (done.code, outcome["files"], outcome["faults"], outcome["failover_ms"]) == (0, 30, [], None)
    assert outcome["resumed_at_files"] >= outcome["worker_killed_at_files"] >= 20
    with raftstate.connect(url) as store:
        assert list(store.workflows()) == []


@needs_etcd
def test_an_encrypted_store_with_a_running_job_moves_through_all_engines(
    run: Run, postgres: PostgresServer, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    folder, last = f"embedded:{tmp_path / 'folder'}", postgres.new_url()

    def move(source: object, target: str, *options: str) -> None:
        done = run("restore", source, "--into", target, "--prefix", "", "--timeout", 60, *options)
        assert done.code == 0, done.err

    def back_up() -> None:
        assert run("backup", tmp_path / "backup", "--url", url, "--timeout", 60).code == 0

    with raftstate.connect(url, timeout=60) as store:
        store.conversation("c", owner="ann").append("secret")
        store.workflow("w").checkpoint({"step": 1})
        store.queue("q").add("under way", id="running")
        store.queue("q").add("later", id="delayed", delay=3_600)
        back_up()  # the next one adds changes
        may_end = threading.Event()
        with store.queue("q").worker(lambda job: may_end.wait(120)):
            until(lambda: store.queue("q").job("running").status == "running", "the job runs")
            back_up()
            may_end.set()
    move(tmp_path / "backup", folder)
    (tmp_path / "etcd").mkdir()
    with EtcdServer(tmp_path / "etcd") as etcd:
        move(folder, etcd.url, "--keep-revisions-low")
        move(etcd.url, last)
    with raftstate.connect(last, timeout=60) as store:
        assert [message.content for message in store.conversation("c", owner="ann").messages()] == ["secret"]
        assert store.workflow("w").restore().state == {"step": 1}
        assert {job.id: job.status for job in store.queue("q").jobs()} == {
            "running": "running",
            "delayed": "waiting",
        }
        with store.queue("q").worker(lambda job: job.data):
            assert store.queue("q").job("running").result(timeout=120) == "under way"
    with raftstate.connect(last, keys=False) as raw:
        assert not any(b"secret" in row.value for row in raw.scan())


def test_the_pages_show_the_servers_health_and_no_password(postgres: PostgresServer, url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        store.queue("mail").add("a")
    with serving(url) as server:
        until(lambda: "vacuum" in [each["check"] for each in server.home()["checks"]], "Home has the checks")
        assert [queue["name"] for queue in server.home()["contents"]["queues"]["items"]] == ["mail"]
        page = server.ask("/").text
    assert "PostgreSQL" in page
    assert "Everybody who reaches" not in page
    assert postgres.password not in page
