"""uWSGI forks without telling Python, unless it is asked to."""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace

import pytest

import raftstate

PROGRAM = """
import ctypes, os, signal, sys, raftstate
store = raftstate.connect(sys.argv[1], timeout=0.1)
try:
    store.get("k")
except raftstate.RaftstateError:
    pass
sys.setswitchinterval(1_000)  # no other thread may be asking for the interpreter at the fork
if ctypes.PyDLL(None).fork():
    sys.exit(os.wait()[1] != 0)
signal.alarm(60)
for use in (lambda: store.get("k"), lambda: raftstate.connect(sys.argv[1]).get("k")):
    try:
        use()
    except raftstate.FailedPreconditionError as error:
        print("lazy-apps" in str(error), flush=True)
os._exit(0)
"""


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize("url", ["embedded:{}", "127.0.0.1:1"])
def test_the_child_is_told_what_to_do_and_does_not_hang(url, tmp_path):
    command = [sys.executable, "-c", PROGRAM, url.format(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout.split()) == (0, ["True", "True"]), done.stderr


def test_uwsgi_s_master_is_warned(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(worker_id=int, mule_id=int, opt={}))
    with pytest.warns(UserWarning, match="lazy-apps"):
        raftstate.connect(f"embedded:{tmp_path}").close()
