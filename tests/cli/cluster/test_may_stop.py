"""A rolling restart that goes by `may-stop` stops no write."""

from __future__ import annotations

import json
import os
import select
import shutil
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from raftstate import connect
from raftstate._util.address import split_address
from raftstate.supervisor import LocalCluster
from tests.support.commands import Run
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class Relays:
    """Carries the connections between nodes. While `is_slow` is set, each passes 50 kB per second."""

    def __init__(self, stack: ExitStack) -> None:
        self.is_slow = False
        self._stack = stack

    def to(self, address: str) -> str:
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, args=(listener, split_address(address)), daemon=True).start()
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def _accept(self, listener: socket.socket, target: tuple[str, int]) -> None:
        with suppress(OSError):  # the test has ended
            while True:
                near, _ = listener.accept()
                threading.Thread(target=self._serve, args=(near, target), daemon=True).start()

    def _serve(self, near: socket.socket, target: tuple[str, int]) -> None:
        with suppress(OSError), near, socket.create_connection(target) as far:  # its node may be down
            other = {near: far, far: near}
            while data := (source := select.select(list(other), [], [])[0][0]).recv(1 << 14):
                other[source].sendall(data)
                time.sleep(self.is_slow * len(data) / 50_000)


@contextmanager
def writing(url: str) -> Iterator[None]:
    """Write all the time. A write that fails ends the test."""
    is_done = threading.Event()

    def write() -> None:
        with connect(url, timeout=30) as store:
            while not is_done.wait(0.02):
                store.put("orders", b"paid")

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield
        finally:
            is_done.set()
        writer.result()


def test_a_rolling_restart_waits_for_a_node_that_catches_up_or_was_wiped(tmp_path: Path, run: Run) -> None:
    command = [sys.executable, "-m", "raftstate", "serve", "--bootstrap"]
    cluster = LocalCluster(tmp_path / "cluster", nodes=3, port=0, command=command)
    url = "--url", cluster.url

    def stop(name: str) -> None:
        assert run("may-stop", name, *url, "--wait", 120)[:2] == (0, f"{name} may stop\n".encode())
        assert not any(member.learner for member in store.members())
        cluster.kill(name, signal.SIGTERM)
        store.put("without", name.encode())

    with ExitStack() as stack:
        relays = Relays(stack)
        addresses = {member.name: relays.to(member.peer_address) for member in cluster.members}
        for node in cluster.nodes:
            others = ("n2", "n3") if node.name == "n1" else ("n1",)
            slow = ", ".join(f'{name} = "{addresses[name]}"' for name in others)
            settings = node.data / "node.toml"
            settings.write_text(f"peer_addresses = {{{slow}}}\n{settings.read_text()}")
        stack.enter_context(cluster)
        store = stack.enter_context(connect(cluster.url, timeout=30))
        stack.enter_context(writing(cluster.url))

        stop("n1")
        for number in range(40):
            store.put(f"photos/{number}", os.urandom(300_000))
        relays.is_slow = True
        cluster.restart("n1")
        until(lambda: store.status(cluster.node("n1").endpoint)[0].leader_id)
        refused = run("may-stop", "n2", *url, "--wait", 0, "--json")
        assert (refused.code, json.loads(refused.out)["may_stop"]) == (1, False)
        assert json.loads(run("status", *url, "--json").out)["may_fail"] == 0
        relays.is_slow = False

        stop("n2")
        shutil.rmtree(cluster.node("n2").data / "data")
        cluster.restart("n2", timeout_s=120)
        stop("n3")
        cluster.restart("n3")


def test_it_says_at_once_when_no_wait_would_help(tmp_path: Path, run: Run) -> None:
    folder = "--url", f"embedded:{tmp_path}/node"
    assert "add members until three vote" in " ".join(run("may-stop", *folder).err.split())
    assert "'n9' is no member" in run("may-stop", "n9", *folder).err
    assert "no raftstate nodes" in run("may-stop", "--url", f"sqlite:///{tmp_path}/store.db").err
