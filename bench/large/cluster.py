"""What the trial needs from a system: three nodes that it can fill, kill, wipe, compact and back up."""

from __future__ import annotations

import asyncio
import subprocess
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc.aio

from bench.large.data import Data, Pairs
from bench.processes import anonymous_bytes, servers
from chaos.errors import UnavailableError

NODES = 3
_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),  # a new channel must not inherit the pause after a refusal
    ("grpc.enable_http_proxy", 0),
)
_ERROR_CHARACTERS = 2_000


def channel(address: str) -> grpc.aio.Channel:
    """Return a new channel to one node."""
    return grpc.aio.insecure_channel(address, _CHANNEL_OPTIONS)


class Cluster(ABC):
    """Three nodes, numbered from 0, with their files in `root`.

    `connect` gives each a role: writes go to `leader`, the lag is read at `follower`, and `victim` is the one
    that gets killed.
    """

    settings: str
    """Its configuration, for the report."""
    state_file: str
    """The pattern of the state's file in a node's folder."""
    errors: type[Exception]
    """What its calls raise if the system refuses them, or does not answer."""
    batch_puts: int
    writers: int
    """The fill has so many batches under way."""
    addresses: list[str]
    folders: list[Path]

    def __init__(self, root: Path, data: Data) -> None:
        self.root, self.data = root, data
        self.leader, self.follower, self.victim = range(NODES)
        self.command_pid: int | None = None
        """The process of the command that is running."""
        self.restored_pid: int | None = None
        """The process of the node that runs on a restored folder."""
        self._started: set[int] = set()
        """The nodes that must be running."""

    @abstractmethod
    async def start_all(self) -> None:
        """Start a new cluster."""

    @abstractmethod
    def stop(self) -> None:
        """Stop all nodes that are running."""

    @abstractmethod
    async def connect(self) -> None:
        """Wait until there is a leader and all nodes vote, assign the roles, and connect anew."""

    @abstractmethod
    async def disconnect(self) -> None:
        """Close the connections."""

    @abstractmethod
    def pid(self, node: int) -> int | None:
        """Return a node's process id. None: it is not running."""

    @abstractmethod
    def log(self, node: int) -> str:
        """Return what a node has logged."""

    @abstractmethod
    def kill(self, node: int) -> None:
        """Send SIGKILL to a node, and wait for its end."""

    @abstractmethod
    async def start(self, node: int, *, is_wiped: bool = False) -> None:
        """Start a node again."""

    @abstractmethod
    async def wipe(self, node: int) -> None:
        """Kill a node and delete its data, so that it can join again."""

    async def replace(self, node: int) -> None:
        """Do the same as `wipe`, and tell the cluster that the node is lost, as an operator would."""
        await self.wipe(node)

    @abstractmethod
    def count_snapshots(self, node: int) -> int:
        """Return how many installed snapshots a node's log shows."""

    @abstractmethod
    async def term(self) -> int:
        """Return the Raft term."""

    @abstractmethod
    async def put(self, pairs: Pairs) -> int:
        """Write a batch, and return its last revision."""

    @abstractmethod
    async def revision_at_follower(self, key: bytes) -> int:
        """Return a key's revision as `follower` shows it. 0: the key is missing."""

    @abstractmethod
    async def get_at(self, node: grpc.aio.Channel, key: bytes, timeout_s: float) -> bytes:
        """Read a value linearizably at one node. Empty: the key is missing. Raises `AioRpcError`."""

    @abstractmethod
    async def count_at(self, node: grpc.aio.Channel, prefix: bytes) -> int:
        """Count the keys with a prefix linearizably at one node. Raises `AioRpcError`."""

    @abstractmethod
    async def scan(self) -> int:
        """Read all pairs at one revision, and return how many have a value of the right size."""

    @abstractmethod
    async def compact(self, revision: int) -> None:
        """Compact, and wait until all nodes have deleted the history."""

    @abstractmethod
    async def back_up(self, target: Path) -> None:
        """Make a full backup."""

    @abstractmethod
    async def restore(self, backup: Path, folder: Path) -> tuple[str, Sequence[str]]:
        """Restore a backup as a single node. Return its address, and the command that runs it."""

    @abstractmethod
    def environment(self) -> Mapping[str, str]:
        """Return the environment of its commands, without settings of the user."""

    @contextmanager
    def restored_node(self, command: Sequence[str]) -> Iterator[None]:
        """Run the command that `restore` has returned."""
        with servers({"restored": command}, self.root, self.environment()) as pids:
            self.restored_pid = pids["restored"]
            try:
                yield
            finally:
                self.restored_pid = None

    def pids(self) -> list[int]:
        """Return the process ids of the nodes that are running."""
        pids = (*map(self.pid, range(NODES)), self.restored_pid)
        return [pid for pid in pids if pid is not None]

    def check_nodes(self) -> None:
        """Raise `UnavailableError` if a node has ended by itself."""
        for node in self._started:
            if not _is_running(self.pid(node)):
                raise UnavailableError(f"a node has ended; it logged: {self.log(node)[-_ERROR_CHARACTERS:]}")
        if self.restored_pid is not None and not _is_running(self.restored_pid):
            logged = (self.root / "restored.log").read_text(errors="replace")
            raise UnavailableError(f"the restored node has ended; it logged: {logged[-_ERROR_CHARACTERS:]}")

    async def run_command(self, *words: object) -> str:
        """Run a command, and return its output. Raises `UnavailableError` if it fails."""
        command = [str(word) for word in words]
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
            # uvloop would fork this process with its gRPC threads, and `Popen` doesn't.
            process = subprocess.Popen(  # noqa: ASYNC220
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=self.environment()
            )
            self.command_pid = process.pid
            try:
                await asyncio.to_thread(process.wait)
            finally:
                self.command_pid = None
                process.kill()
                process.wait()
            output.seek(0)
            errors.seek(0)
            if process.returncode:
                raise UnavailableError(
                    f"`{' '.join(command)}` ended with exit code {process.returncode}:"
                    f" {(output.read() + errors.read())[-_ERROR_CHARACTERS:]}"
                )
            return output.read()

    def _assign_roles(self, leader: int) -> None:
        self.leader = leader
        self.follower, self.victim = (node for node in range(NODES) if node != leader)


def _is_running(pid: int | None) -> bool:
    with suppress(ProcessLookupError):  # also for a process that has ended and is not reaped yet
        return pid is not None and anonymous_bytes(pid) >= 0
    return False
