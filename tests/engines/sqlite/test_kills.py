"""Processes share a file while they are killed, and while the power is cut. Nothing is lost or doubled."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

import raftstate
from raftstate.admin.doctor.sqlite import diagnose
from tests.engines.sqlite.logs import answers
from tests.support.small_disk import small_disk
from tests.support.waiting import until

pytestmark = [pytest.mark.sqlite, pytest.mark.processes]

WRITER = """
import itertools, os, sys, raftstate
url, name = sys.argv[1:]
numbers = itertools.count()
while True:
    with raftstate.connect(url, timeout=120) as store:
        for number in itertools.islice(numbers, 100):
            key = f"own/{name}/{number}"
            done = store.txn().then(raftstate.Put(key, bytes(500)), raftstate.Put("all", b"")).commit()
            os.write(1, f"{key} {done.revision}\\n".encode())
            assert store.get("all").mod_revision >= done.revision
"""


@contextmanager
def killed_writers(path, logs, count, kills):
    """Keep `count` writers running, kill one after the other, and yield while the last ones write."""
    draw, running = random.Random(1), {}

    def start(name):
        with open(logs / f"{name}.out", "wb") as out:
            command = [sys.executable, "-c", WRITER, f"sqlite:///{path}", str(name)]
            running[name] = subprocess.Popen(command, stdout=out)

    def wait_for(name):
        until(lambda: (logs / f"{name}.out").stat().st_size or running[name].poll(), "a writer has written")
        time.sleep(draw.random() / 20)  # the kill falls anywhere
        assert running[name].poll() is None, "a call has failed"

    try:
        for name in range(count):
            start(name)
        for name in range(count, count + kills):
            victim = draw.choice(list(running))
            wait_for(victim)
            running[victim].kill()
            running.pop(victim).wait()
            start(name)
        for name in running:
            wait_for(name)
        yield
    finally:
        for process in running.values():
            process.kill()
            process.wait()


def check(path, logs, answered):
    writers = len(list(logs.glob("*.out")))
    with raftstate.connect(f"sqlite:///{path}", timeout=60) as store:
        stored = {row.key: row.mod_revision for row in store.scan(prefix="own/")}
        assert store.get("all").version == len(stored)
    assert answered.items() <= stored.items()
    assert len(stored) - len(answers(logs)) <= writers
    assert sorted(stored.values()) == list(range(2, len(stored) + 2))
    assert diagnose(str(path), verifies=True)[0].verdict == "ok"
    print(f"{len(answered):,} answered writes of {writers} processes")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "kills"),
    [pytest.param(3, 5, marks=pytest.mark.gate), pytest.param(8, 200, marks=pytest.mark.prove)],
)
def test_kills(path, tmp_path, count, kills):
    with killed_writers(path, tmp_path, count, kills):
        pass
    check(path, tmp_path, answers(tmp_path))


@pytest.mark.root
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "kills"),
    [pytest.param(2, 1, marks=pytest.mark.gate), pytest.param(8, 200, marks=pytest.mark.prove)],
)
def test_kills_and_a_power_cut(tmp_path, count, kills):
    with small_disk(tmp_path, 2 << 30, journal=True) as disk:
        with killed_writers(disk.path / "state.db", tmp_path, count, kills):
            # A real power cut ends the writers, too. Here they live on, so their later answers don't count.
            answered = answers(tmp_path)
            disk.cut_power()
        disk.restore_power()
        check(disk.path / "state.db", tmp_path, answered)
