"""Starts real etcds for tests: one member, or several that can be killed."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Self

import grpc
import pytest

from bench.etcd_members import Members, environment

HOW_TO_INSTALL = "there is no etcd on PATH; on Debian: apt-get install etcd-server etcd-client"
START_TIMEOUT_S = 20.0
_STARTS_MAX = 3
"""A start fails if another process takes a port between the search for free ports and its use by etcd."""

needs_etcd = pytest.mark.skipif(not (shutil.which("etcd") and shutil.which("etcdctl")), reason=HOW_TO_INSTALL)


class EtcdMissingError(Exception):
    """etcd is not installed. The message says what to install."""


class EtcdFailedError(Exception):
    """etcd did not start. The message has the end of its log."""


class EtcdServer:
    """An etcd on free loopback ports. It ends with the `with` block.

    Args:
        folder: an empty folder for its data and logs.
        members: the number of members, each with a process of its own.
        options: further options of etcd, such as {"quota-backend-bytes": "2000000"}.
        tls: a folder with a node's certificate. Then clients need one, too.
        program: its name or path.

    Raises:
        EtcdMissingError: etcd is not installed.
        EtcdFailedError: etcd did not start.
    """

    def __init__(
        self,
        folder: Path,
        members: int = 1,
        options: Mapping[str, str] | None = None,
        tls: Path | None = None,
        program: str = "etcd",
    ) -> None:
        binary = shutil.which(program)
        if binary is None:
            raise EtcdMissingError(HOW_TO_INSTALL)
        self._binary = binary
        self._folder = folder
        self._count = members
        self._tls = tls
        # A single member's start takes little more than its election timeout, so that is kept short.
        heartbeat_ms = 20 if members == 1 else 50
        settings = {
            "heartbeat-interval": heartbeat_ms,
            "election-timeout": 10 * heartbeat_ms,
            **(options or {}),
        }
        self._options = [f"--{name}={value}" for name, value in settings.items()]
        if tls is not None:
            self._options.append("--client-cert-auth")

    @property
    def addresses(self) -> list[str]:
        """The client addresses of all members, as host:port, including those that were killed."""
        return list(self._members.addresses)

    @property
    def peer_ports(self) -> list[int]:
        """The ports on which the members reach one another."""
        return [int(url.rpartition(":")[2]) for url in self._members.peer_urls]

    @property
    def url(self) -> str:
        """The URL for `raftstate.connect`."""
        return f"etcd://{','.join(self.addresses)}"

    @property
    def version(self) -> str:
        """The first line of `etcd --version`, such as "etcd Version: 3.4.23"."""
        said = subprocess.run([self._binary, "--version"], capture_output=True, text=True, check=True)
        return said.stdout.splitlines()[0]

    @property
    def log(self) -> str:
        """The log of the first member."""
        return self._members.log(0).read_text("utf-8", errors="replace")

    def leader(self, *options: str) -> str:
        """Return the address of the leading member. `options`: for etcdctl."""
        for member in json.loads(self.etcdctl(*options, "endpoint", "status", "-w=json")):
            if member["Status"].get("leader") == member["Status"]["header"]["member_id"]:
                return str(member["Endpoint"])
        raise AssertionError("no member leads")

    def pid(self, address: str) -> int | None:
        """Return a member's process id. None: it is not running."""
        process = self._members.processes.get(self.addresses.index(address))
        return process.pid if process is not None and process.poll() is None else None

    def kill(self, address: str) -> None:
        """Kill a member, and wait until it is dead."""
        self._members.stop(self.addresses.index(address))

    def restart(self, address: str) -> None:
        """Kill a member, start it again with its data, and wait until it serves."""
        self.kill(address)
        self._members.start(self.addresses.index(address))
        assert self._serves(address, time.monotonic() + START_TIMEOUT_S), self._log_tail()

    def restore(self, snapshot: Path, *options: str) -> None:
        """Kill the only member, and replace its data with a snapshot. `restart` starts it."""
        [folder] = self._members.folders
        self._members.close()
        shutil.rmtree(folder)
        arguments = ["snapshot", "restore", str(snapshot), *self._members.identity(0)]
        tool = shutil.which("etcdutl", path=Path(self._binary).parent) or "etcdctl"
        subprocess.run([tool, *arguments, *options], check=True, capture_output=True, env=environment())

    def etcdctl(self, *arguments: str | bytes) -> str:
        """Run etcdctl at the living members, and return its output."""
        living = ",".join(filter(self.pid, self.addresses))
        command = [
            "etcdctl",
            f"--endpoints={living}",
            "--dial-timeout=30s",
            "--command-timeout=30s",
            *arguments,
        ]
        done = subprocess.run(command, capture_output=True, check=False, env=environment())
        assert done.returncode == 0, done.stderr
        return done.stdout.decode(errors="replace")

    def __enter__(self) -> Self:
        for number in range(1, _STARTS_MAX + 1):
            folder = self._folder / f"start-{number}"
            folder.mkdir()
            folders = [folder / f"m{member}" for member in range(self._count)]
            self._members = Members(folders, (self._binary, *self._options), self._tls)
            with ExitStack() as starting:
                starting.callback(self._members.close)
                self._members.start_all()
                deadline_s = time.monotonic() + START_TIMEOUT_S
                if all(self._serves(address, deadline_s) for address in self.addresses):
                    starting.pop_all()
                    return self
        raise EtcdFailedError(f"etcd did not start in {_STARTS_MAX} attempts; it logged:\n{self._log_tail()}")

    def __exit__(self, *exception: object) -> None:
        self._members.close()

    def _serves(self, address: str, deadline_s: float) -> bool:
        """Wait until a member accepts clients, which takes a leader; return False if it never does."""
        with self._channel(address) as channel:
            ready = grpc.channel_ready_future(channel)
            while self.pid(address) and time.monotonic() < deadline_s:
                try:
                    ready.result(timeout=0.1)
                except grpc.FutureTimeoutError:
                    continue
                return True
            ready.cancel()
        return False

    def _channel(self, address: str) -> grpc.Channel:
        if self._tls is None:
            return grpc.insecure_channel(address)
        files = ((self._tls / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt"))
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files))

    def _log_tail(self) -> str:
        return "\n".join(self.log.splitlines()[-15:])
