"""Follows the manual on simulated machines: sets up a cluster, backs it up, restores it, and changes its
members. It writes the pages' files, runs their commands in order, and compares their output with the pages.

Three things differ from real machines. Nothing is installed: this clone is mounted where the page installs
the package. There is no systemd: `Machine` runs the page's unit itself. And there is no sshd: `scp` copies
between the machines' folders.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.real.balancers.support import need
from tests.system.docs.hosts import Host, hosts
from tests.system.docs.pages import ROOT, Block, blocks_of, typed

pytestmark = pytest.mark.gate

NODES = ("n1", "n2", "n3")
ADDED = ("n4", "new")
ADDRESSES = {
    "n1": "10.0.0.1/24",
    "n2": "10.0.0.2/24",
    "n3": "10.0.0.3/24",
    "n4": "10.0.0.4/24",
    "new": "10.0.0.5/24",
    "app": "10.0.0.9/24",
    "lb": "10.0.0.10/24",
}
SETTINGS = "/etc/raftstate/node.toml"
BALANCER_SETTINGS = "/etc/haproxy/haproxy.cfg"
SETTLED_S = 120.0
"""How long a command that only shows something is repeated until its output agrees with the page."""
LOOKS = ("journalctl", "raftstate doctor", "raftstate member list", "raftstate get greeting --url")
INSTALLS = ("python3 -m venv", "export PATH")
"""Commands that every machine with the command `raftstate` needs."""
PREPARES = ("useradd", "install -d", "sed -i", "nft -f")
"""Commands on each machine that the page also asks for on a machine that is added later."""
COMMAND = f"""#!{sys.executable} -B
import sys
sys.path.insert(0, {str(ROOT)!r})
from raftstate.cli import main
main()
"""


class Machine:
    """One of the machines. It has a shell, and runs the page's unit as systemd would."""

    def __init__(self, name: str, host: Host) -> None:
        self.name = name
        self.host = host
        self._settings = ""
        """Commands such as `export` that affect all later commands in the shell."""
        self._log = host.folder / "var/log/raftstate"
        self._services: dict[str, subprocess.Popen[str]] = {}

    def write(self, path: str, text: str) -> None:
        """Write a file from the page. The settings of the machines differ only in the name."""
        file = Path(f"{self.host.folder}{path}")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text.replace('name = "n1"', f'name = "{self.name}"', 1))

    def type(self, line: str) -> tuple[int, str]:
        """Run a command; return its exit code and output."""
        match line.split():
            case ["python3", "-m", "venv", "/opt/raftstate"]:
                self.write("/opt/raftstate/bin/raftstate", COMMAND)
                Path(f"{self.host.folder}/opt/raftstate/bin/raftstate").chmod(0o755)
            case ["/opt/raftstate/bin/pip", "install", *_]:
                pass
            case ["export" | "umask", _]:
                self._settings += f"{line}\n"
            case ["systemctl", *action, service]:
                self._systemctl(" ".join(action), service)
            case ["journalctl", "--unit", "raftstate", "--output", "cat"]:
                return 0, self._log.read_text()
            case ["scp", "-q" | "-qr" as options, source, target]:
                address, _, path = target.partition(":")
                [name] = [name for name, each in ADDRESSES.items() if each.startswith(f"{address}/")]
                root = self.host.folder
                copy = shutil.copytree if options == "-qr" else shutil.copy
                copy(root / source, Path(f"{root.parent / name}{path}"))
            case _:
                return self.host.run(self._settings + line)
        return 0, ""

    def _systemctl(self, action: str, service: str) -> None:
        assert action in ("enable --now", "restart", "start", "stop")
        if service in self._services:
            assert self._end(service, "TERM") == 0
        if action != "stop":
            line = f"echo $$ > /run/{service}.pid; exec {self._prepare(service)}"
            with open(self._log, "a") as log:
                self._services[service] = self.host.start(line, stdout=log.fileno())

    def _prepare(self, service: str) -> str:
        """Run a service's ExecStartPre, and return its main command."""
        if service == "haproxy":
            return f"haproxy -db -f {BALANCER_SETTINGS}"
        text = (self.host.folder / f"etc/systemd/system/{service}.service").read_text()
        pairs = re.findall(r"(?m)^(\w+)=(.*)$", text)
        unit = dict(pairs)
        if "ExecStartPre" in unit:
            assert self.host.run(unit["ExecStartPre"].removeprefix("+")) == (0, "")
        environment = " ".join(value for key, value in pairs if key == "Environment")
        user = f"--reuid {unit['User']} --regid {unit['User']} --init-groups"
        return f"env {environment} setpriv {user} {unit['ExecStart']}"

    def _end(self, service: str, signal: str) -> int:
        self.host.run(f"kill -{signal} $(cat /run/{service}.pid)")
        return self._services.pop(service).wait(SETTLED_S)

    def reaches(self, address: str, port: int) -> bool:
        """Return whether this machine can connect to a port of another one."""
        return self.host.run(f"timeout 2 bash -c '</dev/tcp/{address}/{port}'")[0] == 0

    def lose_disk(self) -> None:
        """Delete the machine's disk, and kill the node."""
        assert self._end("raftstate", "KILL")
        shutil.rmtree(self.host.folder / "srv/raftstate")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[dict[str, Machine]]:
    with hosts(tmp_path, ADDRESSES) as found:
        yield {name: Machine(name, host) for name, host in found.items()}


def steady(output: str) -> list[str]:
    """Return the lines of an output without what may differ: numbers, spaces, and which node leads."""
    lines = [re.sub(r"\b[0-9a-f]{16}\b|\d+(\.\d+)*", "0", line).split() for line in output.splitlines()]
    return [" ".join(words) for words in sorted(lines) if words]


def test_outputs_are_compared_without_numbers_and_roles() -> None:
    assert steady("n1  leader    17\nn2  follower  9.5\n") == steady("n1 follower 3\n\nn2 leader 4")
    assert steady("n1 leader") != steady("n1 follower")


def shows(output: str, page: str) -> bool:
    """Return whether an output agrees with the page. `...` stands for lines that the page leaves out."""
    got, shown = steady(output), steady(page)
    return set(shown) - {"..."} <= set(got) if "..." in shown else got == shown


def sections(page: str, first: str, end: str | None = None) -> list[Block]:
    """Return a page's blocks from the heading `first` up to the heading `end`."""
    path = ROOT / "docs/operations" / page
    lines = path.read_text().splitlines()
    numbers = range(lines.index(first), len(lines) if end is None else lines.index(end))
    return [block for block in blocks_of(path) if block.line in numbers]


def follow(machines: dict[str, Machine], blocks: list[Block]) -> str:
    """Write the blocks' files, run their commands, and check the outputs. Return all that was printed."""
    printed = ""
    for block in blocks:
        file = re.match(r"# (/\S+)\n", block.text)
        if file is not None:
            for name in {SETTINGS: NODES, BALANCER_SETTINGS: ("lb",)}.get(file[1], NODES + ADDED):
                machines[name].write(file[1], block.text)
            continue
        for number, machine, line, shown in typed(block.text):
            everywhere = (*NODES, *ADDED, "app") if line.startswith(INSTALLS) else NODES
            if line.startswith(PREPARES):
                everywhere += ADDED
            for name in [machine] if machine else everywhere:
                deadline = time.monotonic() + SETTLED_S
                code, output = machines[name].type(line)
                while line.startswith(LOOKS) and not shows(output, shown) and time.monotonic() < deadline:
                    time.sleep(2)
                    code, output = machines[name].type(line)
                problem = f"{block.page}:{block.line + 1 + number}: {line!r} on {name} printed:\n{output}"
                assert shows(output, shown), problem
                assert code == 0 or line.startswith(LOOKS), problem
                printed += output
    return printed


def restore(machines: dict[str, Machine]) -> None:
    """Follow restore.md, with the steps that it gives in prose."""
    machines["n1"].type("systemctl stop raftstate-backup")
    *prepare, start = sections("restore.md", "## Restore three machines", "## After a restore")
    _, heading, cluster = follow(machines, prepare).partition("\n[cluster]\n")
    for name in NODES:
        file = Path(f"{machines[name].host.folder}{SETTINGS}")
        file.write_text(file.read_text().partition(heading)[0] + heading + cluster)
    follow(machines, [start])


@pytest.mark.timeout(600)
@pytest.mark.root
@pytest.mark.processes
def test_the_commands_of_the_pages_give_the_shown_output(machines: dict[str, Machine]) -> None:
    need("haproxy")
    app = machines["app"]
    follow(machines, sections("cluster.md", "## Install", "## Add a machine"))
    follow(machines, sections("../upgrading.md", "## Upgrade a cluster", "## Upgrade a program"))
    assert machines["n1"].type("stat -c %a app.token alice.token") == (0, "600\n600\n")
    assert [app.reaches("10.0.0.1", port) for port in (7001, 7101, 7201)] == [True, False, True]

    follow(machines, sections("backup.md", "## Run it as a service", "## Test a restore"))
    restore(machines)
    assert app.type("raftstate get greeting") == (0, "hello")
    assert "this cluster has users" in machines["n2"].type("raftstate get greeting")[1]

    machines["n3"].lose_disk()
    follow(machines, sections("replace.md", "# Replace a member", "## Use a new address"))
    machines["n3"].lose_disk()
    follow(machines, sections("replace.md", "## Use a new address", "## Replace a node's folder"))
    follow(machines, sections("cluster.md", "## Add a machine"))
