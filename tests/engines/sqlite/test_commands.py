"""The command on a SQLite file: status, doctor, demo, the pages, backups, and moves between engines."""

from __future__ import annotations

import json
import shlex

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.cli.cluster.rights import LOOKS
from tests.support.sqlite_file import ON_SQLITE, bytes_of
from tests.support.waiting import until
from tests.ui.serving import open_all_pages, serving

pytestmark = ON_SQLITE


@pytest.fixture
def succeed(run):
    def succeed(*arguments):
        done = run(*arguments, "--timeout", 60)
        assert done.code == 0, done
        return done

    return succeed


def test_status_and_doctor(run, succeed, url, path):
    def checks():
        found = json.loads(run("doctor", "--url", url, "--json").out)["checks"]
        return {each["check"]: each["verdict"] for each in found}

    assert checks() == {"sqlite": "failed"}
    assert "a new store begins" in succeed("put", "--url", url, "a", "VALUE").err
    assert b"SQLite" in succeed("status", "--url", url).out
    assert checks().items() >= {"checksums": "ok", "history": "ok", "backup": "note"}.items()
    path.write_bytes(path.read_bytes().replace(b"VALUE", b"VALVE"))
    assert checks() == {"sqlite": "failed"}


def test_a_restore_from_the_files_path_names_its_url(run, succeed, url, path):
    succeed("put", "k", "v", "--url", url)
    done = run("restore", path, "--into", f"{url}2", "--prefix", "")
    assert done.code != 0
    assert url in done.err


def test_a_look_makes_no_file_and_changes_no_byte(run, succeed, url, path, monkeypatch):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    monkeypatch.chdir(path.parent)
    for look in [*LOOKS, "backup place"]:
        done = run(*shlex.split(look), "--url", url)
        assert "no store" in " ".join((done.err + done.out.decode()).split()), (look, done)
        assert list(path.parent.iterdir()) == [], look
        assert done.code == 0 or look != "queue list", (look, done)
    succeed("put", "k", "v", "--url", url)
    before = bytes_of(path)
    for look in LOOKS:
        assert run(*shlex.split(look), "--url", url).code in (0, 1), look
        assert bytes_of(path) == before, look


def test_the_demo_kills_its_worker_and_reads_no_file_of_its_store(run, url, tmp_path):
    for number in range(30):
        (tmp_path / str(number)).write_text(str(number))
    done = run("demo", tmp_path, "--url", url, "--json", "-")
    outcome = json.loads(done.out)
    assert (done.code, outcome["files"], outcome["faults"]) == (0, 30, [])
    with raftstate.connect(url, timeout=60) as store:
        assert list(store.workflows()) == []


@pytest.mark.usefixtures("_quick_upkeep")
def test_a_store_is_encrypted_backed_up_and_moved_both_ways(succeed, url, path, tmp_path, monkeypatch):
    folder, second, third = (
        f"embedded:{tmp_path}/folder",
        f"sqlite:///{tmp_path}/2",
        f"sqlite:///{tmp_path}/3",
    )
    with raftstate.connect(url, timeout=60) as store:
        store.conversation("c", owner="ann").append("SECRET")
    assert b"SECRET" in bytes_of(path)
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    succeed("keys", "init", "--move", "--url", url, "--wait")
    assert b"SECRET" not in bytes_of(path)
    succeed("backup", tmp_path / "backup", "--url", url)
    with raftstate.connect(url, timeout=60) as store:
        store.queue("q").add("later", id="job")
    succeed("backup", tmp_path / "backup", "--url", url)
    for source, target in ((tmp_path / "backup", second), (second, folder), (folder, third)):
        succeed("restore", source, "--into", target, "--prefix", "")
    assert b"SECRET" in succeed("export", "-", "--owner", "ann", "--url", third).out
    assert b"sqlite: done" in succeed("keys", "forget", "ann", "--url", third, "--wait").out
    with raftstate.connect(third, timeout=60) as store, store.queue("q").worker(lambda job: job.data):
        assert store.queue("q").job("job").result(timeout=120) == "later"


def test_the_pages_make_no_file_until_somebody_writes(url, path):
    with serving(url, "--timeout", "60") as server:
        open_all_pages(server)
        assert ("has no store yet" in server.ask("/queues").text, list(path.parent.iterdir())) == (True, [])
        assert server.post("job/add", queue="mail", data=1).status == 200
        until(lambda: "history" in [each["check"] for each in server.home()["checks"]], "Home has the checks")
        until(lambda: "SQLite" in server.ask("/").text, "Home has the status")
        assert [queue["name"] for queue in server.get("queues")["items"]] == ["mail"]
