"""The command on Windows."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

import raftstate
from tests.support.commands import Result, Run

# A test has no keyboard. Windows delivers Ctrl-C like this, too: as a signal on another thread.
_WITH_CTRL_C = """
import os, signal, threading, time
from raftstate.cli import main

def press():
    while not os.path.exists("ctrl-c"):
        time.sleep(0.05)
    signal.raise_signal(signal.SIGINT)

threading.Thread(target=press, daemon=True).start()
main()
"""
_JOBS = """
import os, time

def double(job):
    return 2 * job.data

async def triple(job):
    return 3 * job.data

def hang_once(job):
    first = job.step("first", os.getpid)
    if first == os.getpid():
        print("hanging", flush=True)
        time.sleep(600)
    return first
"""

on_a_cluster = pytest.mark.parametrize("url", ["cluster"], indirect=True)


@contextmanager
def started(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", _WITH_CTRL_C, *arguments]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, encoding="utf-8"
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def interrupt(process: subprocess.Popen[str]) -> int:
    Path("ctrl-c").touch()
    assert "Traceback" not in process.communicate(timeout=60)[1]
    return process.returncode


def run_process(*arguments: str) -> Result:
    """Run the command in a process of its own. The fixture `run` uses the test's process."""
    ended = subprocess.run([sys.executable, "-m", "raftstate", *arguments], capture_output=True, check=False)
    return Result(ended.returncode, ended.stdout, ended.stderr.decode())


def output(run: Run, *arguments: object) -> str:
    result = run(*arguments)
    assert result.code == 0, result
    return result.out.decode()


def test_the_help_lists_all_commands(run: Run) -> None:
    assert {"put", "serve", "demo"} <= set(output(run, "--help").split())


@pytest.mark.parametrize(
    ("command", "way_out"),
    [
        ("serve --data node", "sqlite:///"),
        ("dev", "sqlite:///"),
        ("demo", "--url sqlite:///"),
        ("get k --url embedded:state", "sqlite:///"),
        ("check node", "the node's machine"),
        ("trust node", "the node's machine"),
        ("recover node", "the node's machine"),
        ("restore backups node", "--into"),
        ("doctor --data node", "--url"),
        ("user list --data node", "--token-file"),
    ],
)
def test_a_command_for_nodes_names_the_way_out(run: Run, command: str, way_out: str) -> None:
    result = run(*command.split())
    assert (result.code, result.out, list(Path().iterdir())) == (1, b"", [])
    assert "Windows" in result.err
    assert way_out in result.err


@pytest.mark.usefixtures("url")
def test_values_arrive_unchanged(run: Run) -> None:
    Path("a-file").touch()
    for value in ("*", "~", "%PATH%", "日本\nü"):
        output(run, "put", "k", value)
        assert json.loads(output(run, "get", "k", "--json"))["value"] == value


@pytest.mark.usefixtures("url")
def test_the_next_process_gets_the_value_of_a_put() -> None:
    for value in ("first", "second"):  # the first put makes the SQLite file
        put = run_process("put", "k", value)
        assert put.code == 0, put
        assert re.fullmatch(rb"revision \d+\n", put.out), put
        assert run_process("get", "k") == (0, value.encode(), ""), put


@on_a_cluster
def test_a_pipe_gets_utf8(url: str) -> None:
    with raftstate.connect(url) as store:
        store.queue("日本").add(1)
    listing = run_process("queue", "list")
    assert listing.code == 0, listing
    assert "日本" in listing.out.decode()


@pytest.mark.usefixtures("url")
def test_the_commands_that_look_at_a_store_work(run: Run) -> None:
    for model in ("workflow", "thread", "conversation", "agent", "queue", "session", "lease"):
        output(run, model, "list")
    output(run, "put", "k", "v")
    output(run, "status")
    assert json.loads(output(run, "doctor", "--json"))["checks"]


@on_a_cluster
@pytest.mark.usefixtures("url")
def test_the_commands_for_operators_work(run: Run) -> None:
    assert "n3" in output(run, "member", "list")
    users = run("user", "list")
    assert users.code == 1, users
    assert "has no administrator" in users.err
    output(run, "certs", "init", "--dir", "ca")
    assert Path("ca/ca.crt").exists()


def test_a_backup_and_an_export_bring_keys_back(run: Run, url: str) -> None:
    output(run, "put", "k", "old")
    output(run, "backup", "backups")
    output(run, "put", "k", "a\nb")
    output(run, "backup", "backups", "--keep", "1")
    output(run, "backup", "verify", "backups")
    output(run, "export", "all.jsonl")
    for command in (("restore", "backups", "--into", url, "--prefix", ""), ("import", "all.jsonl")):
        output(run, "delete", "k")
        output(run, *command)
        assert json.loads(output(run, "get", "k", "--json"))["value"] == "a\nb"


@pytest.mark.usefixtures("url")
def test_a_command_runs_under_a_lock(run: Run) -> None:
    code = "import os; os.environ['RAFTSTATE_LOCK_TOKEN']; raise SystemExit(7)"
    assert run("lock", "night", "--", sys.executable, "-c", code).code == 7


@on_a_cluster
def test_a_watch_ends_quietly_when_its_reader_has_gone(url: str) -> None:
    with raftstate.connect(url) as store, started("watch", "k") as watch:
        assert "watching" in watch.stderr.readline()
        store.put("k", b"v")
        assert watch.stdout.readline().endswith("put\tk\tv\n")
        watch.stdout.close()
        store.put("k", b"w")
        assert (watch.wait(60), watch.stderr.read()) == (1, "")


@on_a_cluster
@pytest.mark.usefixtures("url")
def test_ctrl_c_ends_a_backup_that_follows(run: Run) -> None:
    with started("backup", "backups", "--follow") as backup:
        assert backup.stdout.readline()
        assert interrupt(backup) == 0
    output(run, "backup", "backups")  # the place is free again


@pytest.mark.parametrize(("function", "result"), [("double", 14), ("triple", 21)])
def test_a_worker_runs_jobs_until_ctrl_c(url: str, function: str, result: int) -> None:
    Path("jobs.py").write_text(_JOBS)
    with raftstate.connect(url) as store, started("queue", "work", f"jobs:{function}") as worker:
        assert store.queue(function).add(7).result(60) == result
        assert interrupt(worker) == 130


@pytest.mark.parametrize("url", ["sqlite", "cluster"], indirect=True)
def test_the_job_of_a_killed_worker_goes_on_after_its_step(url: str) -> None:
    Path("jobs.py").write_text(_JOBS)
    work = "queue", "work", "jobs:hang_once", "--ttl", "3", "--wait", "0"
    with raftstate.connect(url) as store, started(*work) as first:
        job = store.queue("hang_once").add()
        assert first.stdout.readline() == "hanging\n"
        first.kill()
        with started(*work):
            assert job.result(60) == first.pid


@on_a_cluster
@pytest.mark.usefixtures("url")
def test_a_worker_with_child_processes_names_the_way_out() -> None:
    Path("jobs.py").write_text(_JOBS)
    worker = run_process("queue", "work", "jobs:double", "--processes", "2")
    assert worker.code == 1, worker
    assert worker.err.endswith("on Windows, start several workers\r\n")


def test_the_web_ui_shows_a_queue(url: str) -> None:
    with raftstate.connect(url) as store:
        store.queue("invoices").add(1)
    with started("ui", "--port", "0") as ui:
        link = re.search(r"http://\S+", ui.stdout.readline())[0]
        with build_opener(ProxyHandler({}), HTTPCookieProcessor()).open(f"{link}&next=/queues") as page:
            assert b"invoices" in page.read()
        assert interrupt(ui) == 0


def test_the_demo_loses_nothing_in_a_sqlite_file(run: Run) -> None:
    folder = Path(json.__file__).parent
    outcome = json.loads(output(run, "demo", folder, "--url", "sqlite:///demo.db", "--json", "-"))
    assert (outcome["faults"], outcome["skipped"], outcome["manifests_agree"]) == ([], {}, True)
