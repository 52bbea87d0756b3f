"""A lack of descriptors, memory or disk space is no damage, and ends no client.

strace fails the nth call of one kind in each thread of a program, for every n that occurs: once, or
together with all later ones for a while.
"""

from __future__ import annotations

import itertools
import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import raftstate
from tests.support.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        shutil.which("strace") is None and "CI" not in os.environ, reason="strace is not installed"
    ),
]

HANG_S = 60
SHORTAGE_S = 0.3
OPENING = "openat socket socketpair accept4 epoll_create1 eventfd2 pipe2"
WRITING = "openat write writev pwrite64 ftruncate fallocate fsync fdatasync /^mkdir /^rename bind"
OTHERS = "read pread64 mmap /^(new)?f?stat(at|x)?$ /statfs getdents64 flock /^unlink /chmod connect /^clone"
CALLS = {"EMFILE": OPENING, "ENOSPC": WRITING, "ENOMEM": f"{OPENING} {WRITING} {OTHERS}"}
ONLY_ON_FILES = ("read", "write", "writev", "mmap")
"""Elsewhere these wake event loops, which can't fail, or give the interpreter its memory."""
FILES = (
    "node.toml data/identity data/CURRENT data/creating data/clean-stop data/log/data.mdb data/log/lock.mdb"
    " data/log.new/data.mdb data/state-1/data.mdb data/state-1/lock.mdb data/state-1/checkpoint"
)
PHASES = ("first start", "start", "write and checkpoint", "takeover", "stop")


class Program:
    def __init__(self, place: Path) -> None:
        self.folder, self.trace = place / "store", place / "trace"
        self.url = f"embedded:{self.folder}"
        self.acknowledged: list[str] = []
        self.socket, theirs = socket.socketpair()
        self.socket.settimeout(HANG_S)
        with theirs:
            script = Path(__file__).with_name("short_program.py")
            self.process = subprocess.Popen([sys.executable, script, self.url], stdin=theirs)

    def do(self, step: str, *allowed: str) -> bool:
        self.socket.send(step.encode())
        outcome, _, rest = self.socket.recv(1 << 16).decode().partition(" ")
        assert outcome in ("ok", *allowed), f"{step}: {outcome or 'the program has died'} {rest}"
        if outcome == "ok" and rest:
            self.acknowledged.append(rest)
        return outcome == "ok"

    def put(self) -> None:
        until(lambda: self.do("put", "ResourceExhaustedError"), "writes are still refused")

    def put_until_checkpoint(self) -> None:
        file = self.folder / "data/state-1/checkpoint"
        with suppress(FileNotFoundError):  # after a failed sync, the state goes on in a copy
            before = file.read_bytes()
            self.put()
            until(lambda: file.read_bytes() != before, "no checkpoint")

    @contextmanager
    def failing(self, call: str, error: str, when: str) -> Iterator[None]:
        command = ["strace", "-f", "-o", str(self.trace), "-p", str(self.process.pid), "-e", f"trace={call}"]
        command += ["-e", f"inject={call}:error={error}:when={when}"]
        if call in ONLY_ON_FILES:
            command += [f"-P{self.folder}/{name}{end}" for name in FILES.split() for end in ("", ".new")]
        self.trace.write_text("")
        done = threading.Event()

        def end_shortage() -> None:
            while "(INJECTED)" not in self.trace.read_text() and not done.wait(0.05):
                pass
            done.wait(SHORTAGE_S)
            strace.terminate()

        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
            ending = threading.Thread(target=end_shortage)
            ending.start()
            try:
                assert any("attached" in line for line in strace.stderr)
                yield
            finally:
                done.set()
                ending.join()
                strace.communicate()


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    program = Program(tmp_path)
    try:
        for step in ("open", "put", "read", "close"):  # so that all modules are imported
            program.do(step)
        yield program
    finally:
        program.process.kill()
        program.process.wait()
        program.socket.close()


def survive(program: Program, phase: str, call: str, error: str, when: str) -> bool:
    """Return whether there was such a call."""
    print(phase, call, error, when, file=sys.stderr)
    shutil.rmtree(program.folder)
    program.acknowledged.clear()
    with ExitStack() as host:
        if phase == "takeover":
            host.enter_context(raftstate.connect(program.url, timeout=HANG_S))
        if phase != "first start":
            program.do("open")
            program.put()
        if phase == "start":
            program.do("close")
            (program.folder / "data/clean-stop").unlink(missing_ok=True)  # as after a crash
        with program.failing(call, error, when):
            host.close()
            if phase == "stop":
                is_open = not program.do("close")
            elif phase.endswith("start"):
                no_thread = ["FailedPreconditionError"] if "clone" in call else []
                is_open = program.do("open", "StorageError", *no_thread)
            else:
                is_open = True
                program.put_until_checkpoint()
                program.do("read")
            if phase == "write and checkpoint":
                require_acknowledged(program)  # as a guest
    trace = program.trace.read_text().splitlines()
    injected = [line for line in trace if "(INJECTED)" in line]
    print(*injected, sep="\n", file=sys.stderr)
    if not is_open:
        program.do("open")
    program.put()
    program.do("read")
    program.do("close")
    require_acknowledged(program)
    if "sync" not in call:
        assert (program.folder / "data/CURRENT").read_text() == "state-1\n", "it was taken for damage"
    return bool(injected)


def require_acknowledged(program: Program) -> None:
    with raftstate.connect(program.url, timeout=HANG_S) as store:
        found = {pair.key.decode(): (pair.version, pair.value) for pair in store.scan(prefix="k")}
    assert found == dict.fromkeys(program.acknowledged, (1, bytes(20_000)))


@pytest.mark.prove
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("error", CALLS)
@pytest.mark.parametrize("later", ["", "+"], ids=["once", "for a while"])
def test_a_shortage_at_any_system_call_passes(program: Program, phase: str, error: str, later: str) -> None:
    for call in dict.fromkeys(CALLS[error].split()):
        for when in itertools.count(1):
            if not survive(program, phase, call, error, f"{when}{later}"):
                break


@pytest.mark.gate
@pytest.mark.parametrize(
    ("phase", "call", "error", "when"),
    [
        ("start", "epoll_create1", "EMFILE", "1+"),
        ("write and checkpoint", "openat", "EMFILE", "1+"),
        ("write and checkpoint", "/^rename", "ENOMEM", "1+"),
        ("takeover", "openat", "EMFILE", "1+"),
    ],
)
def test_a_shortage_passes(program: Program, phase: str, call: str, error: str, when: str) -> None:
    assert survive(program, phase, call, error, when)
