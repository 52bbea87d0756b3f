"""Simulated machines for docs/operations/cluster.md. Each has its own network, files, users and processes.

A host is a process in new namespaces. When its stdin is closed, it ends together with all processes in it. So
no host outlives the tests, even if they are killed. It sees this machine's programs, a copy of /etc, and
otherwise empty folders. The hosts can reach only each other.

This needs root and kernel support for namespaces. Without them the test is skipped, but in CI it fails.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.system.docs.pages import ROOT

COMMAND_TIMEOUT_S = 120.0
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PROGRAMS = ("bin", "sbin", "lib", "lib32", "lib64", "libx32", "usr")
_EMPTY = ("dev", "home", "mnt/backup", "opt", "proc", "root", "run", "srv", "sys", "tmp", "var/log")
_MOUNTS = """
set -e
mount --bind {root} {root}
for folder in {programs}; do
  mkdir -p "{root}$folder"
  mount -o bind,ro "$folder" "{root}$folder"
done
mount --rbind /dev {root}/dev
mount -t proc proc {root}/proc
mount -t sysfs sysfs {root}/sys
ip link set lo up
echo ready
exec cat
"""


class Host:
    """A running machine. `folder`: its root directory. `pid`: a process in its namespaces."""

    def __init__(self, folder: Path, pid: int) -> None:
        self.folder = folder
        self.pid = pid
        self._started: list[subprocess.Popen[str]] = []

    def start(self, line: str, *, stdout: int) -> subprocess.Popen[str]:
        """Start a shell command on this machine as root. Its stderr also goes to `stdout`."""
        inner = f"/proc/{self.pid}/ns/pid_for_children"
        process = subprocess.Popen(
            [
                *("nsenter", "--target", str(self.pid), "--mount", "--net", f"--pid={inner}"),
                *("chroot", str(self.folder), "/bin/bash", "-c", line),
            ],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=subprocess.STDOUT,
            text=True,
            env={"PATH": _PATH, "LC_ALL": "C.UTF-8"},
        )
        self._started.append(process)
        return process

    def run(self, line: str) -> tuple[int, str]:
        """Run a shell command on this machine as root; return its exit code and output."""
        process = self.start(line, stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=COMMAND_TIMEOUT_S)
        return process.returncode, output

    def ended(self) -> None:
        """Wait for the processes that were started on this machine. They were killed with it."""
        for process in self._started:
            process.wait()


@contextmanager
def hosts(folder: Path, addresses: Mapping[str, str]) -> Iterator[dict[str, Host]]:
    """Start machines on one network.

    Args:
        folder: gets the machines' files.
        addresses: name of each machine -> its address and the size of the network, such as 10.0.0.1/24.
    """
    with ExitStack() as running:
        switch = running.enter_context(_host(folder / "switch"))
        _ip(switch, "link add lan type bridge")
        _ip(switch, "link set lan up")
        found = {name: running.enter_context(_host(folder / name)) for name in addresses}
        for name, host in found.items():
            _ip(switch, f"link add {name} type veth peer name eth0 netns {host.pid}")
            _ip(switch, f"link set {name} master lan up")
            _ip(host, f"address add {addresses[name]} dev eth0")
            _ip(host, "link set eth0 up")
        yield found


@contextmanager
def _host(root: Path) -> Iterator[Host]:
    for name in _EMPTY:
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    shutil.copytree("/etc", root / "etc", symlinks=True)
    programs = []
    for name in _PROGRAMS:
        if Path("/", name).is_symlink():
            (root / name).symlink_to(os.readlink(f"/{name}"))
        elif Path("/", name).is_dir():
            programs.append(f"/{name}")
    # Include this clone, its Python and its packages, wherever they are.
    needed = {sys.base_prefix, sys.prefix, str(ROOT), str(Path(pytest.__file__).parents[1])}
    programs += [path for path in needed if not path.startswith("/usr")]
    script = _MOUNTS.format(root=shlex.quote(str(root)), programs=shlex.join(sorted(programs)))
    process = subprocess.Popen(
        ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "/bin/sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={"PATH": _PATH},
    )
    with process:
        assert process.stdout is not None
        assert process.stderr is not None
        if process.stdout.readline() != "ready\n":
            reason = process.stderr.read().strip()
            assert "CI" not in os.environ, reason
            pytest.skip(f"no host can be started here: {reason}")
        host = Host(root, process.pid)
        yield host
    host.ended()


def _ip(host: Host, arguments: str) -> None:
    # Enter only the network namespace: `ip` needs the pids of other hosts as they are outside.
    command = ["nsenter", "--target", str(host.pid), "--net", "ip", *arguments.split()]
    subprocess.run(command, check=True, env={"PATH": _PATH})
