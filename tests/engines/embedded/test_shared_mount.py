"""A folder is opened on both sides of a VM's shared mount, which passes on neither locks nor sockets."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

import raftstate
from raftstate._util import mounts
from raftstate.server.storage import claim

INSIDE = """
import fcntl, sys, raftstate
from raftstate._util import unix_socket
from raftstate.server.storage import claim, directory
def refuse(path):
    raise ConnectionRefusedError
unix_socket.connect = refuse
fcntl.flock = lambda *_: None
claim.lock_scope = directory.is_remote = lambda _: "a VM"
claim.ANSWER_S = 60
store = None
for key in sys.stdin:
    try:
        store = store or raftstate.connect(sys.argv[1])
        store.put(key.strip(), b"", timeout=1 if "late" in key else 60)
        print("stored", flush=True)
    except raftstate.RaftstateError as error:
        print(error, flush=True)
"""


@pytest.fixture
def inside(tmp_path):
    command = [sys.executable, "-c", INSIDE, f"embedded:{tmp_path}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process
        process.kill()


def put(process, key):
    print(key, file=process.stdin, flush=True)
    return process.stdout.readline().strip()


def keys(store):
    return [pair.key for pair in store.scan(prefix="k")]


@pytest.mark.gate
@pytest.mark.processes
def test_the_second_side_is_refused_until_the_first_has_closed(tmp_path, inside, monkeypatch):
    monkeypatch.setattr(claim, "ANSWER_S", 60)
    with raftstate.connect(f"embedded:{tmp_path}", timeout=60) as store:
        assert f"process {os.getpid()} on the other side of a shared mount" in put(inside, "k1")
        store.put("k2", b"")
    assert put(inside, "k3") == "stored"
    with pytest.raises(raftstate.FailedPreconditionError, match=f"process {inside.pid} on the other side"):
        raftstate.connect(f"embedded:{tmp_path}")
    inside.communicate()
    with raftstate.connect(f"embedded:{tmp_path}", timeout=60) as store:
        assert keys(store) == [b"k2", b"k3"]


@pytest.mark.gate
@pytest.mark.processes
def test_a_paused_host_on_the_other_side_is_replaced_and_does_no_harm(tmp_path, inside, monkeypatch):
    monkeypatch.setattr(claim, "ANSWER_S", 0.1)
    assert put(inside, "k1") == "stored"
    inside.send_signal(signal.SIGSTOP)
    os.waitpid(inside.pid, os.WUNTRACED)
    with raftstate.connect(f"embedded:{tmp_path}", timeout=60) as store:
        store.put("k2", b"")
        inside.send_signal(signal.SIGCONT)
        assert put(inside, "k-late") != "stored"
        inside.communicate()
        store.put("k3", b"")
    with raftstate.connect(f"embedded:{tmp_path}", timeout=60) as store:
        assert keys(store) == [b"k1", b"k2", b"k3"]
    assert (tmp_path / "data" / "CURRENT").read_text() == "state-2\n"


@pytest.mark.parametrize(
    ("kind", "option", "scope"),
    [
        ("ext4", "rw", "local"),
        ("nfs4", "local_lock=none", "nfs4"),
        ("nfs", "nolock", "device"),
        ("virtiofs", "rw", "device"),
    ],
)
def test_how_far_a_lock_reaches(tmp_path, monkeypatch, kind, option, scope):
    mount = mounts.Mount(tmp_path.resolve(), kind, frozenset({option}))
    monkeypatch.setattr(mounts, "read_mounts", lambda: [mount])
    assert mounts.lock_scope(tmp_path).split()[0] == scope
