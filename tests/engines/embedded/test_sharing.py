"""Any number of processes name one folder, and come, go and die as they like."""

from __future__ import annotations

import ast
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate._util import unix_socket
from raftstate.client.api import nodes
from raftstate.engines.embedded import guest
from raftstate.server.app import sharing
from raftstate.server.storage import directory
from raftstate.server.storage.directory import DataDirectory, holder_of
from tests.compat.runs import deaf_address, started

pytestmark = pytest.mark.processes
HANG_S = 60

PROGRAM = """
import os, sys, raftstate
store = raftstate.connect(sys.argv[1], timeout=60)
print(0, flush=True)
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
"""


class Process:
    """Another process that has a store open, and evaluates expressions."""

    def __init__(self, url: str) -> None:
        command = [sys.executable, "-c", PROGRAM, url]
        self.popen = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def answer(self):
        return ast.literal_eval(self.popen.stdout.readline())

    def __call__(self, expression: str):
        print(expression, file=self.popen.stdin, flush=True)
        return self.answer()

    def end(self, how: str) -> None:
        if how == "killed":
            self.popen.kill()
        self.popen.communicate(timeout=HANG_S)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "state"


@pytest.fixture
def url(folder: Path) -> str:
    return f"embedded:{folder}"


@pytest.fixture
def start() -> Iterator:
    processes = []

    def start(url: str, *, waits: bool = True) -> Process:
        processes.append(Process(url))
        if waits:
            processes[-1].answer()
        return processes[-1]

    yield start
    for process in processes:
        if process.popen.returncode is None:
            process.end("killed")


def host_of(folder: Path) -> int:
    return int(holder_of(folder / "data"))


@pytest.mark.gate
@pytest.mark.parametrize("how", ["closed", "killed"])
def test_a_guest_takes_over_with_its_watch_and_its_lock(start, folder, url, how):
    host = start(url)
    with raftstate.connect(url, timeout=HANG_S) as store, store.lock("l", ttl=HANG_S) as lock:
        with store.watch(prefix="k") as watch:
            host("store.put('k1', b'').revision")
            store.put("k2", b"")
            assert host("store.get('k2').version") == 1
            assert host_of(folder) == host.popen.pid
            host.end(how)
            assert store.txn().when(lock.held()).then(raftstate.Put("k3", b"")).commit().succeeded
            assert [watch.next(HANG_S).key for _ in range(3)] == [b"k1", b"k2", b"k3"]
        assert host_of(folder) == os.getpid()
        assert [store.get(key).version for key in ("k1", "k2", "k3")] == [1, 1, 1]
    assert not (folder / "data" / "socket").exists()


@pytest.mark.gate
async def test_a_guest_has_all_calls_and_their_errors(start, url):
    start(url)
    async with raftstate.connect_async(url, timeout=HANG_S) as store:
        large = os.urandom(8 << 20)
        await store.put("k", large)
        assert (await store.get("k")).value == large
        assert [node.role for node in await store.status()] == ["leader"]
        async with store.lease(HANG_S) as lease:
            assert (await lease.time_to_live()).ttl_s == HANG_S
        with pytest.raises(raftstate.LeaseNotFoundError):
            await lease.time_to_live()
        with pytest.raises(raftstate.OutOfRangeError):
            await store.get("k", revision=1_000)


@pytest.mark.gate
def test_processes_that_begin_at_once_make_one_store(start, url):
    processes = [start(url, waits=False) for _ in range(6)]
    for process in processes:
        process.answer()
    assert sorted(process("store.put('k', b'').revision") for process in processes) == [*range(2, 8)]


@pytest.mark.gate
@pytest.mark.parametrize("descriptors", [unix_socket._DESCRIPTORS, "/none"])
def test_a_folder_may_have_a_long_path(start, tmp_path, descriptors, monkeypatch):
    monkeypatch.setattr(unix_socket, "_DESCRIPTORS", descriptors)
    url = f"embedded:{tmp_path / ('long' * 50)}"
    with raftstate.connect(url) as store:
        assert start(url)("store.put('k', b'').revision") == store.get("k").mod_revision


def test_only_the_owner_can_reach_the_socket(folder, url):
    umask = os.umask(0)
    try:
        with raftstate.connect(url):
            assert [(folder / name).stat().st_mode & 0o777 for name in ("data", "data/socket")] == [
                0o700,
                0o600,
            ]
    finally:
        os.umask(umask)


@pytest.mark.gate
def test_a_host_that_stands_still_is_named_and_not_pushed_aside(start, folder, url):
    host = start(url)
    advice = f"process {host.popen.pid} hosts the folder.*`raftstate serve --data {folder}`"
    with raftstate.connect(url, timeout=HANG_S) as store:
        store.put("k", b"1")
        host.popen.send_signal(signal.SIGSTOP)
        os.waitpid(host.popen.pid, os.WUNTRACED)
        with pytest.raises(raftstate.RaftstateError, match=advice):
            store.get("k", timeout=0.1)
        with pytest.raises(raftstate.RaftstateError, match=advice):
            store.put("other", b"", timeout=1.5)
        host.popen.send_signal(signal.SIGCONT)
        assert (store.get("k").value, host_of(folder)) == (b"1", host.popen.pid)


def test_a_holder_without_a_socket_is_left_alone(folder, url, monkeypatch):
    """Offline commands hold the lock like this."""
    monkeypatch.setattr(sharing, "SOCKET_S", 0.05)
    raftstate.connect(url).close()
    held = DataDirectory.open(folder / "data")
    files = sorted(folder.rglob("*"))
    with pytest.raises(raftstate.FailedPreconditionError, match=f"in use by process {os.getpid()}; stop it"):
        raftstate.connect(url)
    assert sorted(folder.rglob("*")) == files
    held.close()


def test_a_folder_on_a_network_file_system_opens_but_is_not_shared(folder, url, monkeypatch):
    monkeypatch.setattr(directory, "is_remote", lambda path: True)
    with raftstate.connect(url) as store:
        store.put("k", b"")
        assert not (folder / "data" / "socket").exists()


@pytest.mark.gate
def test_a_guest_does_not_begin_anew_in_a_folder_that_was_moved(start, folder, url):
    host = start(url)
    with raftstate.connect(url) as store:
        folder.rename(folder.with_name("moved"))
        host.end("killed")
        with pytest.raises(raftstate.RaftstateError, match="was deleted or moved while it was open"):
            store.get("k", timeout=2)
    assert not folder.exists()


@pytest.mark.gate
def test_serve_takes_the_folder_from_a_program_and_gives_it_back(folder, url):
    with raftstate.connect(url, timeout=HANG_S) as store, store.watch("k") as watch:
        store.put("k", b"1")
        with deaf_address() as address, deaf_address() as peer:
            ports = ("--listen", address, "--peer", peer)
        with started("serve", "--data", str(folder), *ports) as served:
            assert host_of(folder) == served["pid"]
            store.put("k", b"2")
            with raftstate.connect(served["endpoint"], timeout=HANG_S) as remote:
                remote.put("k", b"3")
            command = [sys.executable, "-m", "raftstate", "serve", "--data", folder]
            second = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
            assert f"in use by process {served['pid']}" in second.stderr
        store.put("k", b"4")
        assert [watch.next(HANG_S).value for _ in range(4)] == [b"1", b"2", b"3", b"4"]


@pytest.mark.gate
def test_the_process_that_wants_a_port_becomes_the_host(start, folder, url):
    with deaf_address() as address, deaf_address() as other:
        pass
    start(url)
    listening = start(f"{url}?listen={address}")
    assert host_of(folder) == listening.popen.pid
    with pytest.raises(raftstate.FailedPreconditionError, match=f"in use by process {listening.popen.pid}"):
        raftstate.connect(f"{url}?listen={other}")
    with (
        raftstate.connect(f"{url}?listen={address}") as same,
        raftstate.connect(address, timeout=HANG_S) as far,
    ):
        same.put("k", b"1")
        assert far.get("k").value == b"1"


@pytest.mark.gate
def test_a_dead_holder_s_lease_ends_although_no_host_lives_as_long_as_the_grace(url):
    began = time.monotonic()
    with raftstate.connect(url) as store:
        store.put("k", b"", lease=store.lease(1).grant())
    while time.monotonic() < began + HANG_S:
        with raftstate.connect(url) as store:
            if store.get("k") is None:
                break
            time.sleep(0.7)  # the life of this host
    assert 1 < time.monotonic() - began < HANG_S


@pytest.mark.gate
def test_a_process_with_an_old_guest_can_host_a_store_that_was_put_in_its_place(start, folder, url):
    host = start(url)
    with raftstate.connect(url, timeout=HANG_S) as old:
        old.put("k", b"old")
        host.end("closed")
        folder.rename(folder.with_name("moved"))
        host = start(url)
        host("store.put('k', b'new').revision")
        host.end("closed")
        with raftstate.connect(url, timeout=HANG_S) as new:
            assert new.get("k").value == b"new"
            with pytest.raises(raftstate.RaftstateError):
                old.put("k", b"astray", timeout=0.5)
            assert new.get("k").value == b"new"


@pytest.mark.gate
def test_a_guest_asks_the_next_host_for_its_status(start, url, monkeypatch):
    host, call = start(url), guest._call

    async def call_a_dying_host(*arguments):
        host.popen.kill()
        host.popen.wait()
        return await call(*arguments)

    monkeypatch.setattr(guest, "_call", call_a_dying_host)
    monkeypatch.setattr(nodes, "STATUS_S_MAX", HANG_S)
    with raftstate.connect(url, timeout=HANG_S) as store:
        assert [node.error for node in store.status()] == [""]
    host.end("closed")


FORK_AT_FIRST_START = """
import os, sys, threading, raftstate
from raftstate.server.machine.machine import Machine
bootstrap, is_making, forked, opened = Machine.bootstrap, threading.Event(), threading.Event(), []
Machine.bootstrap = lambda *arguments: (is_making.set(), forked.wait(), bootstrap(*arguments))
opening = threading.Thread(target=lambda: opened.append(raftstate.connect(sys.argv[1])))
opening.start()
is_making.wait()
reading, writing = os.pipe()
if os.fork() == 0:
    os.read(reading, 1)
    with raftstate.connect(sys.argv[1], timeout=60) as store:
        store.put("k", b"")
    sys.exit()
forked.set()
opening.join()
opened[0].close()
os.write(writing, b"1")
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.gate
def test_a_child_that_was_forked_while_the_store_was_made_can_take_it_over(url):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_AT_FIRST_START, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * HANG_S)
    assert (done.returncode, done.stderr) == (0, "")


WANTS_PORT_BACK = """
import sys, threading, raftstate
from raftstate.server.app import Node, Restarts
from raftstate._util.threads import to_thread
nodes, start = [], Node.start
async def noted_start(node, **named):
    await start(node, **named)
    nodes.append(node)
    if len(nodes) == 1:
        node._halt(raftstate.StorageError("the disk has failed"))
async def pause(restarts, stop):
    print(flush=True)
    await to_thread(input)
Node.start, Restarts.wait = noted_start, pause
store = raftstate.connect(sys.argv[1])
threading.Event().wait()
"""


@pytest.mark.gate
def test_a_host_with_a_port_gets_the_folder_back_after_its_disk_has_stopped_it(folder, url):
    with deaf_address() as address:
        pass
    command = [sys.executable, "-c", WANTS_PORT_BACK, f"{url}?listen={address}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            program.stdout.readline()
            with raftstate.connect(url, timeout=HANG_S) as store:
                store.put("k", b"1")
                print(file=program.stdin, flush=True)
                with raftstate.connect(address, timeout=HANG_S) as far:
                    assert far.get("k").value == b"1"
                assert host_of(folder) == program.pid
        finally:
            program.kill()
