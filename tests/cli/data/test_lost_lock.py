"""When its lock is lost, `raftstate lock` ends all that its command has started. The processes are real."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from raftstate import Client
from raftstate.cli.data import descendants
from tests.cli.terminal import AT_TERMINAL
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.gate]

HOLDER = """
import fcntl, os, signal, sys, time
if "session" in sys.argv[1]:
    os.setsid()
if "deaf" in sys.argv[1]:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
file = open(sys.argv[1], "w")
fcntl.flock(file, fcntl.LOCK_EX)
print(os.getpid(), file=file, flush=True)
time.sleep(300)
"""
"""It holds a file's lock as long as it lives."""
STARTS = {
    "child": "{} &",
    "deaf": "{} &",
    "session": "{} &",
    "orphan": "({} &)",
    "orphan in a session": "({} &)",
    "session without an environment": "env -i {} &",
}


def is_alive(file: Path) -> bool:
    with file.open() as opened, suppress(BlockingIOError):
        fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return False
    return True


@contextmanager
def locked(
    url: str, folder: Path, names: list[str], *, at_terminal: bool, starts: dict[str, str] = STARTS
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script under the lock, and wait for its programs. A bystander is in the group of `lock`."""
    (folder / "holder.py").write_text(HOLDER)
    lines = [starts[name].format(f"'{sys.executable}' -S holder.py '{name}'") for name in names]
    (folder / "script").write_text("\n".join([*lines, "wait", "touch 'went on'"]))
    bystander = "import subprocess, sys; subprocess.Popen([sys.executable, '-S', 'holder.py', 'bystander'])"
    start = AT_TERMINAL if at_terminal else AT_TERMINAL.replace("fcntl.ioctl", "")
    files = [folder / name for name in (*names, "bystander")]
    with ExitStack() as stack:
        _, theirs = (stack.enter_context(open(each, "r+b", buffering=0)) for each in os.openpty())
        # Without this, the end of the session's leader would end the others.
        nohup = "import signal; signal.signal(signal.SIGHUP, signal.SIG_IGN)"
        command = [
            sys.executable,
            "-c",
            f"{nohup}\n{bystander}\n{start}",
            "lock",
            "l",
            "--url",
            url,
            "sh",
            "script",
        ]
        process = stack.enter_context(
            subprocess.Popen(command, cwd=folder, stdin=theirs, start_new_session=True)
        )
        try:
            until(lambda: all(each.exists() and each.read_text() for each in files))
            yield process
        finally:
            process.kill()
            for each in files:
                if each.exists() and is_alive(each):
                    os.kill(int(each.read_text()), signal.SIGKILL)


def survivors(folder: Path, names: list[str]) -> list[str]:
    return [name for name in (*names, "bystander") if is_alive(folder / name)]


@pytest.mark.parametrize("at_terminal", [True, False])
def test_a_lost_lock_ends_all_that_the_command_has_started_and_nothing_else(
    url: str, store: Client, tmp_path: Path, at_terminal: bool
) -> None:
    with locked(url, tmp_path, [*STARTS], at_terminal=at_terminal) as process:
        store.delete("l/", prefix=True)
        assert process.wait(60) == 1
        assert (survivors(tmp_path, [*STARTS]), (tmp_path / "went on").exists()) == (["bystander"], False)


@pytest.mark.parametrize("at_terminal", [True, False])
def test_sigterm_reaches_the_programs_of_a_script(url: str, tmp_path: Path, at_terminal: bool) -> None:
    with locked(url, tmp_path, ["child"], at_terminal=at_terminal) as process:
        process.terminate()
        assert process.wait(60) == 128 + signal.SIGTERM
        until(lambda: survivors(tmp_path, ["child"]) == ["bystander"])


@pytest.mark.skipif(not shutil.which("timeout"), reason="needs `timeout` of the GNU coreutils")
def test_sigterm_reaches_a_command_that_has_left_the_terminals_group(url: str, tmp_path: Path) -> None:
    starts = {"child": "exec timeout 300 {}"}
    with locked(url, tmp_path, ["child"], at_terminal=True, starts=starts) as process:
        process.terminate()
        assert process.wait(20) == 128 + signal.SIGTERM
        assert survivors(tmp_path, ["child"]) == ["bystander"]


def test_at_a_terminal_a_command_that_handles_sigterm_decides_about_its_programs(
    url: str, tmp_path: Path
) -> None:
    starts = {"child": "trap 'kill -USR1 $!; wait $!; exit $?' TERM; {} &"}
    with locked(url, tmp_path, ["child"], at_terminal=True, starts=starts) as process:
        process.terminate()
        assert process.wait(60) == 128 + signal.SIGUSR1


def test_a_process_that_has_got_the_id_of_a_descendant_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["sleep", "300"]) as stranger:
        started = descendants.Descendants(["sleep", "300"], dict(os.environ), has_own_group=False)
        try:
            now = list(descendants._processes())
            earlier = [
                each._replace(parent=started.process.pid, identity=object())
                if each.pid == stranger.pid
                else each
                for each in now
            ]
            with monkeypatch.context() as patch:
                patch.setattr(descendants, "_processes", lambda: earlier)
                started.forward(signal.SIGCONT)
            assert (started.end(5), started.process.wait(), stranger.poll()) == ([], -signal.SIGTERM, None)
        finally:
            stranger.kill()
            started.process.kill()
            started.process.wait()


def test_a_process_is_found_with_its_parent_its_group_and_its_marks() -> None:
    environment = os.environ | {descendants.MARKS_VARIABLE: "one two"}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        ["cat"], stdin=pipe, stdout=pipe, bufsize=0, env=environment, process_group=0
    ) as child:
        child.stdin.write(b"\n")
        child.stdout.readline()  # now it runs with its environment
        first, second = ([each for each in descendants._processes() if each.pid == child.pid] for _ in "12")
    assert first == second
    assert [(each.parent, each.group, each.marks) for each in first] == [(os.getpid(), child.pid, "one two")]
