"""Starts real etcds for tests: one member, or several that can be killed."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Self

import grpc
import pytest

from raftstate.supervisor import free_ports

HOW_TO_INSTALL = "there is no etcd on PATH; on Debian: apt-get install etcd-server etcd-client"
START_TIMEOUT_S = 20.0
STOP_TIMEOUT_S = 10.0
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
        self._options = dict(options or {})
        self._scheme = "http" if tls is None else "https"
        if tls is not None:
            files = {"cert-file": "tls.crt", "key-file": "tls.key", "trusted-ca-file": "ca.crt"}
            self._options |= {option: str(tls / name) for option, name in files.items()}
            self._options["client-cert-auth"] = "true"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        """The keys are the addresses for clients."""
        self._settings: dict[str, dict[str, str]] = {}

    @property
    def addresses(self) -> list[str]:
        """The client addresses of all members, as host:port, including those that were killed."""
        return list(self._processes)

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
        return self._log.read_text("utf-8", errors="replace")

    def leader(self, *options: str) -> str:
        """Return the address of the leading member. `options`: for etcdctl."""
        for member in json.loads(self.etcdctl(*options, "endpoint", "status", "-w=json")):
            if member["Status"].get("leader") == member["Status"]["header"]["member_id"]:
                return str(member["Endpoint"])
        raise AssertionError("no member leads")

    def kill(self, address: str) -> None:
        """Kill a member, and wait until it is dead."""
        self._processes[address].kill()
        self._processes[address].wait()

    def restart(self, address: str) -> None:
        """Kill a member, start it again with its data, and wait until it serves."""
        self.kill(address)
        self._launch(address)
        assert self._serves(address, time.monotonic() + START_TIMEOUT_S), self._log_tail()

    def restore(self, snapshot: Path, *options: str) -> None:
        """Kill the only member, and replace its data with a snapshot. `restart` starts it."""
        [(address, settings)] = self._settings.items()
        self.kill(address)
        shutil.rmtree(settings["data-dir"])
        names = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")
        arguments = ["snapshot", "restore", str(snapshot), *(f"--{name}={settings[name]}" for name in names)]
        tool = shutil.which("etcdutl", path=Path(self._binary).parent) or "etcdctl"
        subprocess.run([tool, *arguments, *options], check=True, capture_output=True, env=_environment())

    def etcdctl(self, *arguments: str | bytes) -> str:
        """Run etcdctl at the living members, and return its output."""
        living = ",".join(address for address, process in self._processes.items() if process.poll() is None)
        command = [
            "etcdctl",
            f"--endpoints={living}",
            "--dial-timeout=30s",
            "--command-timeout=30s",
            *arguments,
        ]
        done = subprocess.run(command, capture_output=True, check=False, env=_environment())
        assert done.returncode == 0, done.stderr
        return done.stdout.decode(errors="replace")

    def __enter__(self) -> Self:
        try:
            for number in range(1, _STARTS_MAX + 1):
                if self._start(self._folder / f"start-{number}"):
                    return self
                self._stop()
        except BaseException:
            self._stop()
            raise
        raise EtcdFailedError(f"etcd did not start in {_STARTS_MAX} attempts; it logged:\n{self._log_tail()}")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop()

    def _start(self, folder: Path) -> bool:
        ports = free_ports(2 * self._count)
        peers = {f"m{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(ports[: self._count])}
        # A single member's start takes little more than its election timeout, so that is kept short.
        heartbeat_ms = 20 if self._count == 1 else 50
        self._log = folder / "m0.log"
        folder.mkdir()
        for port, (name, peer_url) in zip(ports[self._count :], peers.items(), strict=True):
            client_url = f"{self._scheme}://127.0.0.1:{port}"
            self._settings[f"127.0.0.1:{port}"] = {
                "name": name,
                "data-dir": str(folder / name),
                "listen-client-urls": client_url,
                "advertise-client-urls": client_url,
                "listen-peer-urls": peer_url,
                "initial-advertise-peer-urls": peer_url,
                "initial-cluster": ",".join(f"{other}={url}" for other, url in peers.items()),
                "heartbeat-interval": str(heartbeat_ms),
                "election-timeout": str(10 * heartbeat_ms),
                **self._options,
            }
            self._launch(f"127.0.0.1:{port}")
        deadline_s = time.monotonic() + START_TIMEOUT_S
        return all(self._serves(address, deadline_s) for address in self._processes)

    def _launch(self, address: str) -> None:
        settings = self._settings[address]
        with Path(f"{settings['data-dir']}.log").open("ab") as log:
            self._processes[address] = subprocess.Popen(
                [self._binary, *(f"--{option}={value}" for option, value in settings.items())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=_environment(),
            )

    def _serves(self, address: str, deadline_s: float) -> bool:
        """Wait until a member accepts clients, which takes a leader; return False if it never does."""
        with self._channel(address) as channel:
            ready = grpc.channel_ready_future(channel)
            while self._processes[address].poll() is None and time.monotonic() < deadline_s:
                try:
                    ready.result(timeout=0.1)
                except grpc.FutureTimeoutError:
                    continue
                return True
            ready.cancel()
        return False

    def _channel(self, address: str) -> grpc.Channel:
        if self._scheme == "http":
            return grpc.insecure_channel(address)
        files = (
            Path(self._options[name]).read_bytes() for name in ("trusted-ca-file", "key-file", "cert-file")
        )
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files))

    def _stop(self) -> None:
        for process in self._processes.values():
            process.terminate()
        for process in self._processes.values():
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._processes.clear()
        self._settings.clear()

    def _log_tail(self) -> str:
        return "\n".join(self.log.splitlines()[-15:])


def _environment() -> dict[str, str]:
    """Return the environment without variables that are meant for another etcd."""
    return {key: value for key, value in os.environ.items() if not key.startswith(("ETCD_", "ETCDCTL_"))}
