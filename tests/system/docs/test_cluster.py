"""Follows docs/operations/cluster.md on three simulated machines: writes its files, runs its commands in
order, and compares their output with the page.

Three things differ from real machines. Nothing is installed: this clone is mounted where the page installs
the package. There is no systemd: `Machine` runs the page's unit itself. And there is no sshd: `scp` copies
between the machines' folders.
"""

from __future__ import annotations

import configparser
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.docs.hosts import Host, hosts
from tests.system.docs.pages import ROOT, blocks_of, typed

pytestmark = pytest.mark.gate

PAGE = ROOT / "docs/operations/cluster.md"
NODES = ("n1", "n2", "n3")
ADDED = "n4"
ADDRESSES = {
    "n1": "10.0.0.1/24",
    "n2": "10.0.0.2/24",
    "n3": "10.0.0.3/24",
    ADDED: "10.0.0.4/24",
    "client": "10.0.0.9/24",
}
SETTLED_S = 120.0
"""How long a command that only shows something is repeated until its output agrees with the page."""
LOOKS = ("journalctl", "raftstate doctor", "raftstate member list", "raftstate status")
PREPARES = ("python3 -m venv", "useradd", "install -d", "export PATH", "sed -i", "nft -f")
"""Commands on each machine that the page also asks for on a machine that is added later."""
MAKE_DATA = "install -d -o raftstate -g raftstate -m 0700 /srv/raftstate/data"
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
        self._node: subprocess.Popen[str] | None = None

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
            case ["systemctl", *action, "raftstate"]:
                self._systemctl(" ".join(action))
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

    def _systemctl(self, action: str) -> None:
        assert action in ("enable --now", "restart", "start", "stop")
        if self._node is not None:
            self.host.run("pkill -TERM -u raftstate")
            assert self._node.wait(SETTLED_S) == 0
            self._node = None
        if action != "stop":
            unit = configparser.ConfigParser()
            unit.read(self.host.folder / "etc/systemd/system/raftstate.service")
            service = unit["Service"]
            assert self.host.run(service["ExecStartPre"].removeprefix("+")) == (0, "")
            user = f"--reuid {service['User']} --regid {service['User']} --init-groups"
            line = f"exec setpriv {user} {service['ExecStart']}"
            with open(self._log, "a") as log:
                self._node = self.host.start(line, stdout=log.fileno())

    def reaches(self, address: str, port: int) -> bool:
        """Return whether this machine can connect to a port of another one."""
        return self.host.run(f"timeout 2 bash -c '</dev/tcp/{address}/{port}'")[0] == 0

    def lose_disk(self) -> None:
        """Delete the machine's disk, and kill the node."""
        self.host.run("pkill -KILL -u raftstate")
        assert self._node is not None
        assert self._node.wait(SETTLED_S)
        self._node = None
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


@pytest.mark.timeout(600)
@pytest.mark.root
@pytest.mark.processes
def test_the_commands_of_the_page_give_the_shown_output(machines: dict[str, Machine]) -> None:
    for block in blocks_of(PAGE):
        file = re.match(r"# (/\S+)\n", block.text)
        if file is not None:
            for name in (*NODES, *([] if file[1].endswith("node.toml") else [ADDED])):
                machines[name].write(file[1], block.text)
            continue
        for number, machine, line, shown in typed(block.text):
            if (machine, line) == (
                "n3",
                MAKE_DATA,
            ):  # the page uses this command again after n3 has lost its disk
                machines["n3"].lose_disk()
            everywhere = (*NODES, ADDED) if line.startswith(PREPARES) else NODES
            for name in [machine] if machine else everywhere:
                deadline = time.monotonic() + SETTLED_S
                _, output = machines[name].type(line)
                while line.startswith(LOOKS) and not shows(output, shown) and time.monotonic() < deadline:
                    time.sleep(0.5)
                    _, output = machines[name].type(line)
                where = f"{block.page}:{block.line + 1 + number}"
                assert shows(output, shown), f"{where}: {line!r} on {name} printed:\n{output}"
    assert machines["n1"].type("stat -c %a ingest.token alice.token") == (0, "600\n600\n")
    client = machines["client"]
    assert [client.reaches("10.0.0.1", port) for port in (7001, 7101, 7201)] == [True, False, True]
