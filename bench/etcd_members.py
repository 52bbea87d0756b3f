"""Starts, kills and restarts the members of an etcd on loopback, for a benchmark or a test."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from raftstate.supervisor import free_ports


def environment() -> dict[str, str]:
    """Return this process's environment without settings for etcd and etcdctl."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "ETCDCTL_"))}


class Members:
    """The members of a cluster, numbered from 0. None runs yet.

    Args:
        folders: the data folder of each. A member has the name of its folder.
        command: the program, and the options that all members get.
        tls: a folder with a node's certificate, which the members then show to clients.
        peer_tls: they also use it among themselves.
    """

    def __init__(
        self,
        folders: Sequence[Path],
        command: Sequence[str],
        tls: Path | None = None,
        *,
        peer_tls: bool = False,
    ) -> None:
        addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * len(folders))]
        self.folders = list(folders)
        self.addresses = addresses[: len(folders)]
        """Where each member serves clients, as host:port."""
        self.peer_urls = [f"{'https' if peer_tls else 'http'}://{peer}" for peer in addresses[len(folders) :]]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        """The members that were started and not stopped, also if they have ended by themselves."""
        self._scheme = "https" if tls else "http"
        self._command = list(command)
        if tls:
            files = {"cert-file": "tls.crt", "key-file": "tls.key", "trusted-ca-file": "ca.crt"}
            ports = ("", "peer-") if peer_tls else ("",)
            self._command += [
                f"--{port}{name}={tls / file}" for port in ports for name, file in files.items()
            ]

    def identity(self, member: int) -> list[str]:
        """Return the options that tell a member who it is. A restore needs them, too."""
        cluster = (f"{folder.name}={url}" for folder, url in zip(self.folders, self.peer_urls, strict=True))
        return [
            f"--name={self.folders[member].name}",
            f"--data-dir={self.folders[member]}",
            f"--initial-advertise-peer-urls={self.peer_urls[member]}",
            f"--initial-cluster={','.join(cluster)}",
        ]

    def command(self, member: int) -> list[str]:
        """Return the command that runs a member."""
        return [
            *self._command,
            *self.identity(member),
            f"--listen-client-urls={self._scheme}://{self.addresses[member]}",
            f"--advertise-client-urls={self._scheme}://{self.addresses[member]}",
            f"--listen-peer-urls={self.peer_urls[member]}",
        ]

    def log(self, member: int) -> Path:
        """Return the file to which a member appends its output."""
        return self.folders[member].with_suffix(".log")

    def start_all(self) -> None:
        """Start all members. This does not wait for a leader."""
        for member in range(len(self.folders)):
            self.start(member)

    def start(self, member: int, *options: str) -> None:
        """Start a member, with its data if it has any."""
        with self.log(member).open("ab") as log:
            self.processes[member] = subprocess.Popen(
                [*self.command(member), *options],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment(),
                start_new_session=True,  # so a Ctrl-C at the terminal reaches only this process
            )

    def stop(self, member: int, how: signal.Signals | None = None) -> None:
        """Kill a member if it runs, or send it the signal `how`. Wait for its end."""
        if member in self.processes:
            self.processes[member].send_signal(how or signal.SIGKILL)
            self.processes[member].wait()
            del self.processes[member]

    def close(self) -> None:
        """Kill all members."""
        for member in list(self.processes):
            self.stop(member)
