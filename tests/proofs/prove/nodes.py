"""Runs one node as an operator would: with an environment, a command line and a data volume.

"Unit" means the environment and the command line of a node, as in a systemd unit.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from raftstate._util.lifeline import Lifeline

HOST = "127.0.0.1"
COMMAND = (sys.executable, "-m", "raftstate")
COMMAND_TIMEOUT_S = 60.0
CONNECT_TIMEOUT_S = 1.0
REQUEST_S = "30"
"""How long a command that changes the members may search for a leader."""
STOP_TIMEOUT_S = 20.0
"""A node takes one checkpoint when it stops, which needs less; a busy machine may need the rest."""
PORTS = range(10_000, 32_000)
"""These ports are below the ephemeral ports. The system may give an ephemeral port to an outgoing connection
while the node that owns the port is down."""


class CommandFailedError(Exception):
    """A `raftstate` command failed or was refused."""


def free_address() -> str:
    """Return a loopback address whose port is free now."""
    while True:
        port = random.SystemRandom().choice(PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            return f"{HOST}:{port}"


def run(*arguments: str) -> str:
    """Run a `raftstate` command as an operator would; return its output.

    Raises CommandFailedError.
    """
    done = subprocess.run(
        [*COMMAND, *arguments],
        env=_environment(),
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise CommandFailedError(f"raftstate {shlex.join(arguments)}: exit {done.returncode}: {done.stderr}")
    return done.stdout


def _environment() -> dict[str, str]:
    """Return this process's environment without the settings of raftstate."""
    return {key: value for key, value in os.environ.items() if not key.startswith("RAFTSTATE_")}


class UnsafeStartError(Exception):
    """A node would listen on the default addresses, which another process may use. It was not started."""


class Node:
    """One node.

    Args:
        name: the node's name.
        home: the directory that holds the node's settings and data.
        volume: the directory that stands for its disk. Losing the disk deletes this directory.
        addresses: the address for clients, and the one for other nodes.
        arguments: the arguments of `serve` at the first start.
        later: the arguments of `serve` at all later starts; None: the same as at the first.
        environment: the environment variables that configure the node.
    """

    def __init__(
        self,
        name: str,
        home: Path,
        volume: Path,
        addresses: tuple[str, str],
        arguments: Sequence[str],
        *,
        later: Sequence[str] | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.name = name
        self.home = home
        self.volume = volume
        self.address, self.peer_address = self._first_addresses = addresses
        self.arguments = self._first_arguments = list(arguments)
        self._later = list(arguments if later is None else later)
        self.environment = dict(environment or {})
        self.process: subprocess.Popen[bytes] | None = None
        self.is_paused = False
        self.log = home.with_name(f"{name}.log")
        self._away = home.with_name(f"{home.name}.unmounted")
        self._log_start = 0

    @property
    def runs(self) -> bool:
        """Whether the process is alive."""
        return self.process is not None and self.process.poll() is None

    @property
    def is_starting(self) -> bool:
        """Whether the process runs, but does not listen for other nodes yet."""
        if self.is_paused:
            return False
        host, _, port = self.peer_address.rpartition(":")
        try:
            socket.create_connection((host, int(port)), CONNECT_TIMEOUT_S).close()
        except OSError:
            return self.runs
        return False

    @property
    def is_unmounted(self) -> bool:
        """Whether the volume is unmounted."""
        return self._away.exists()

    def start(self, lifeline: Lifeline) -> None:
        """Start the process, without waiting until it serves. Raises UnsafeStartError."""
        if self.process is not None and self.arguments is self._first_arguments:
            self.arguments = self._later
        if self.address not in self._known_addresses():
            raise UnsafeStartError(f"{self.name} has forgotten that its address is {self.address}")
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self.process = subprocess.Popen(
                [*COMMAND, "serve", *self.arguments, "--die-with-parent", str(lifeline.child_fd)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(lifeline.child_fd,),
                start_new_session=True,  # so a Ctrl-C at the terminal reaches only the test process
                env=_environment() | self.environment,
            )

    def end(self, sig: signal.Signals) -> None:
        """Send a signal that ends the process, and wait for the end. Do nothing if it has ended already."""
        if self.process is not None and self.runs:
            self.process.send_signal(sig)
            self.resume()  # a paused process would not handle the signal
            self.process.wait(STOP_TIMEOUT_S)

    def pause(self) -> None:
        """Stop the process with SIGSTOP, as if its virtual machine were paused."""
        if self.process is not None:
            self.process.send_signal(signal.SIGSTOP)
            self.is_paused = True

    def resume(self) -> None:
        """Let a paused process continue."""
        if self.process is not None:
            self.process.send_signal(signal.SIGCONT)
            self.is_paused = False

    def lose_volume(self, *, mount_point_stays: bool) -> None:
        """Delete everything on the volume."""
        if self.volume.exists():
            shutil.rmtree(self.volume)
        if mount_point_stays:
            self.volume.mkdir(parents=True)

    def unmount(self, *, mount_point_stays: bool) -> None:
        """Unmount the volume. `mount` brings it back."""
        if self.volume.exists():  # a node that was killed early may not have created it yet
            self.volume.rename(self._away)
            if mount_point_stays:
                self.volume.mkdir()

    def mount(self) -> None:
        """Mount the volume again. Files that the node wrote to the empty mount point meanwhile are
        deleted."""
        if not self.is_unmounted:
            return
        if self.volume.exists():
            shutil.rmtree(self.volume)
        self._away.rename(self.volume)

    def move(self) -> None:
        """Change the node's addresses in its unit."""
        self.address, self.peer_address = free_address(), free_address()
        self.arguments = [*self._later, "--listen", self.address, "--peer", self.peer_address]

    def restore_unit(self) -> None:
        """Undo all changes of the unit since the first start."""
        self.arguments = self._later = self._first_arguments
        self.address, self.peer_address = self._first_addresses

    def forget_others(self) -> None:
        """Delete everything on the volume, and configure the node so that it begins a cluster alone."""
        identity = json.loads(next(self.volume.rglob("identity")).read_text())["identity"]
        own = {"id": identity["node_id"], "name": self.name}
        own |= {"client_address": self.address, "peer_address": self.peer_address}
        self.lose_volume(mount_point_stays=True)
        self.home = Path(tempfile.mkdtemp(prefix=f"{self.name}-alone-", dir=self.home.parent))  # it may recur
        self.volume = self.home / "data"
        settings = self.home / "node.toml"
        settings.write_text(
            f'name = "{self.name}"\ndata_dir = "data"\n\n[cluster]\ncluster_id = {identity["cluster_id"]}\n'
            + _members_table([own])
        )
        self.environment = {}
        self.arguments = ["--config", str(settings), "--bootstrap"]

    def _known_addresses(self) -> str:
        """Return all texts from which the node may read its addresses: arguments, environment, node.toml."""
        files = [file.read_text() for file in self.home.rglob("node.toml")]
        return "\n".join([*self.arguments, *self.environment.values(), *files])

    def said(self) -> str:
        """Return the output of the current run, or of the last one."""
        if not self.log.exists():
            return ""
        with self.log.open("rb") as log:
            log.seek(self._log_start)
            return log.read().decode(errors="replace")

    def unit(self) -> str:
        """Return the environment and the command as text that can be pasted into a shell."""
        settings = [f"{key}={shlex.quote(value)}" for key, value in self.environment.items()]
        return " ".join([*settings, "raftstate serve", shlex.join(self.arguments)])


# ---- ways to configure nodes


def by_environment(root: Path, names: Sequence[str]) -> list[Node]:
    """Configure nodes as in containers: environment variables hold the cluster, and --data is the volume."""
    addresses = _addresses(names)
    members = [
        {"id": number, "name": name, "peer_address": peer, "client_address": client}
        for number, (name, (client, peer)) in enumerate(addresses.items(), 1)
    ]
    cluster_id = _new_cluster_id()
    return [_container(root, name, addresses[name], cluster_id, members) for name in names]


def _container(
    root: Path,
    name: str,
    addresses: tuple[str, str],
    cluster_id: int,
    members: Sequence[Mapping[str, object]],
) -> Node:
    environment = {
        "RAFTSTATE_NAME": name,
        "RAFTSTATE_CLUSTER__CLUSTER_ID": str(cluster_id),
        "RAFTSTATE_CLUSTER__MEMBERS": json.dumps(members),
    }
    arguments = ["--data", str(root / name)]
    return Node(name, root / name, root / name, addresses, arguments, environment=environment)


def by_file(root: Path, names: Sequence[str]) -> list[Node]:
    """Configure nodes by --config, and leave --bootstrap in the command line after the first start."""
    addresses = _write_settings(root, names)
    return [_file_node(root / name, addresses[name]) for name in names]


def by_folder(root: Path, names: Sequence[str]) -> list[Node]:
    """Configure nodes by a node.toml in the folder of `serve --data`; only the first start has
    --bootstrap."""
    addresses = _write_settings(root, names)
    return [_folder_node(root / name, addresses[name], "--bootstrap") for name in names]


def by_mount(root: Path, names: Sequence[str]) -> list[Node]:
    """Configure nodes by flags, with --require-data and a data directory below the mount point. A node never
    creates that directory itself."""
    return [_mounted_node(root / name, addresses) for name, addresses in _addresses(names).items()]


def by_first_flags(root: Path, names: Sequence[str]) -> list[Node]:
    """Like `by_mount`, but only the first start has the flags for the addresses."""
    return [_mounted_node(root / name, each, told=False) for name, each in _addresses(names).items()]


def _mounted_node(home: Path, addresses: tuple[str, str], *, told: bool = True) -> Node:
    folder = home / "data"
    folder.mkdir(parents=True, exist_ok=True)
    plain = ["--data", str(folder), "--require-data"]
    flags = ["--listen", addresses[0], "--peer", addresses[1]]
    return Node(home.name, home, home, addresses, [*plain, *flags], later=[*plain, *flags] if told else plain)


def _file_node(folder: Path, addresses: tuple[str, str]) -> Node:
    arguments = ["--config", str(folder / "node.toml"), "--bootstrap"]
    return Node(folder.name, folder, folder / "data", addresses, arguments)


def _folder_node(folder: Path, addresses: tuple[str, str], *first: str) -> Node:
    later = ["--data", str(folder)]
    return Node(folder.name, folder, folder / "data", addresses, [*later, *first], later=later)


WAYS: dict[str, Callable[[Path, Sequence[str]], list[Node]]] = {
    "environment": by_environment,
    "file": by_file,
    "folder": by_folder,
    # These two start with one node. The others are added to it.
    "mount": by_mount,
    "first flags": by_first_flags,
}


def add(root: Path, way: str, name: str, url: str) -> Node:
    """Add a member to the cluster at `url`, and configure its node like the others. Return it unstarted.

    Raises CommandFailedError.
    """
    home = root / name
    address, peer_address = addresses = free_address(), free_address()
    where = ["--address", address, "--peer-address", peer_address, "--url", url, "--timeout", REQUEST_S]
    if way == "environment":
        added = json.loads(run("member", "add", name, *where, "--json"))
        return _container(root, name, addresses, int(added["cluster_id"], 16), _settings_of(added["members"]))
    if way in ("file", "folder"):
        run("member", "add", name, *where, "--out", str(home))
        return _file_node(home, addresses) if way == "file" else _folder_node(home, addresses)
    run("member", "add", name, *where, "--out", str(home / "data"))
    return _mounted_node(home, addresses)


ADVICE = "name all members in its settings"
"""The first node of a cluster that has grown logs this if its settings would let it found a second
cluster."""


def name_all_members(node: Node, url: str) -> None:
    """Write all current members into a node's settings. The node reads them at its next start."""
    members = _settings_of(
        json.loads(run("member", "list", "--url", url, "--timeout", REQUEST_S, "--json"))["members"]
    )
    if node.environment:
        node.environment["RAFTSTATE_CLUSTER__MEMBERS"] = json.dumps(members)
        return
    file = node.home / "node.toml"
    before, _, _ = file.read_text().partition("\n[[cluster.members]]")
    file.write_text(before + _members_table(members))


def _settings_of(members: Sequence[Mapping[str, object]]) -> list[dict[str, object]]:
    """Reduce members, as a `raftstate member` command prints them, to the fields that settings hold."""
    fields = ("id", "name", "incarnation", "peer_address", "client_address")
    return [{field: member[field] for field in fields} for member in members]


def replace(node: Node, url: str) -> Node:
    """Replace a member by an empty node in a new folder; return the new node, not started yet.

    Raises CommandFailedError.
    """
    home = node.home.with_name(f"{node.home.name}-again")
    addresses = node.address, node.peer_address
    where = ["--address", node.address, "--peer-address", node.peer_address]
    run("member", "replace", node.name, *where, "--out", str(home), "--url", url, "--timeout", REQUEST_S)
    return Node(node.name, home, home / "data", addresses, ["--data", str(home)])


def recover(node: Node) -> bool:
    """Run `raftstate recover` on a stopped node; return whether it worked. It fails if the node has no
    data."""
    try:
        run("recover", str(node.home), "--accept-loss")
    except CommandFailedError:
        return False
    return True


def _addresses(names: Sequence[str]) -> dict[str, tuple[str, str]]:
    return {name: (free_address(), free_address()) for name in names}


def _new_cluster_id() -> int:
    return secrets.randbits(62) + 1


def _members_table(members: Sequence[Mapping[str, object]]) -> str:
    """Return members as TOML. Numbers and simple strings look the same in TOML and JSON."""
    return "".join(
        "\n[[cluster.members]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in member.items())
        for member in members
    )


def _write_settings(root: Path, names: Sequence[str]) -> dict[str, tuple[str, str]]:
    """Write ROOT/NAME/node.toml for each node of a new cluster; return their addresses."""
    addresses = _addresses(names)
    cluster = f"[cluster]\ncluster_id = {_new_cluster_id()}\n" + _members_table(
        [
            {"id": number, "name": name, "client_address": client, "peer_address": peer}
            for number, (name, (client, peer)) in enumerate(addresses.items(), 1)
        ]
    )
    for name in names:
        (root / name).mkdir()
        (root / name / "node.toml").write_text(f'name = "{name}"\ndata_dir = "data"\n\n{cluster}')
    return addresses
