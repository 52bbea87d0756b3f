"""A command that only reads makes no folder, schema, encryption key or file of another owner.

The commands come from the table of rights, which must have a row for each new one.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.cli.cluster.rights import LOOKS

pytestmark = pytest.mark.gate

NOBODY = 65_534


@pytest.fixture(autouse=True)
def _with_keys(monkeypatch, tmp_path):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("looks"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("has_keys", [False, True], ids=["empty", "encrypted"])
def test_a_look_writes_no_key(run, has_keys):
    with raftstate.connect("embedded:state", keys=False) as raw:
        if has_keys:
            assert run("put", "k", "v", "--url", "embedded:state").code == 0
        before = raw.range(prefix=b"").revision
        for look in LOOKS:
            done = run(*shlex.split(look), "--url", "embedded:state")
            assert done.code in (0, 1), (look, done)
            assert raw.range(prefix=b"").revision == before, look
        assert run("queue", "list", "--url", "embedded:state").code == 0


@pytest.mark.slow
def test_a_look_makes_no_folder(run, tmp_path):
    for look in [*LOOKS, "backup place"]:
        done = run(*shlex.split(look), "--url", "embedded:state")
        assert list(tmp_path.iterdir()) == [], look
        assert "no store" in " ".join((done.err + done.out.decode()).split()), (look, done)
        if look.startswith(("backup", "export", "doctor")):
            assert done.code == 1, look
        elif look.endswith(" list"):
            assert done.code == 0, (look, done)


@pytest.mark.postgres
def test_a_look_makes_no_schema(run, postgres):
    url = postgres.new_url()
    for look in [*LOOKS, "backup place"]:
        done = run(*shlex.split(look), "--url", url)
        assert "no store" in " ".join((done.err + done.out.decode()).split()), (look, done)
    assert postgres.sql("select from pg_namespace where nspname = %s", url.rpartition("=")[2]) == []


@pytest.mark.slow
@pytest.mark.processes
def test_a_watch_waits_for_the_store_and_misses_nothing(tmp_path):
    command = [sys.executable, "-m", "raftstate", "watch", "k", "--count", "1", "--url", "embedded:state"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch:
        try:
            assert "no store yet" in watch.stderr.readline()
            assert list(tmp_path.iterdir()) == []
            with raftstate.connect("embedded:state", timeout=60) as store:
                store.put("k", b"first")
                assert watch.stdout.readline().endswith("\tput\tk\tfirst\n")
        finally:
            watch.kill()


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can write for others")
def test_root_leaves_no_file_of_its_own_in_a_users_folder(run, tmp_path):
    def of_root():
        return [path for path in (tmp_path / "state").rglob("*") if path.lstat().st_uid == 0]

    run("put", "k", "v", "--url", "embedded:state")
    for path in (tmp_path, *tmp_path.rglob("*")):
        os.chown(path, NOBODY, NOBODY)
    for look in [*LOOKS, "backup place", "defragment n1", "erase k --wait", "check state"]:
        done = run(*shlex.split(look), *([] if look.startswith("check") else ["--url", "embedded:state"]))
        assert (done.code in (0, 1), of_root()) == (True, []), (look, done)
    assert "no store" in run("ui", "--url", "embedded:other").err
