"""Measures how long each page of `raftstate ui` takes, and what an open page costs the nodes (Linux only).

Three nodes hold the web UI's test data, 100,000 workflows, as many jobs and keys under one prefix, and
two runs of 1,000 steps. A page's time runs from the request to the last byte. Its cost is the CPU time that
it adds on the node to which it adds most, in its first seconds. It is compared with the seconds before and
after, in which the server is paused. So it includes the server's own requests for the nodes' status.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from socket import SHUT_RDWR, create_connection
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import options
from bench.output import progress
from bench.processes import cpu_seconds
from raftstate import Client, connect
from raftstate.supervisor import SERVE_COMMAND, LocalCluster

if TYPE_CHECKING:
    from tests.ui.serving import Server

HELP = "measure how long the pages of `raftstate ui` take, and what an open page costs a node"
LARGE = {
    "keys, all in one folder": "/keys?prefix=many/",
    "keys, a folder for each workflow": "/keys?prefix=%5Cx07workflow%5Cx00",
}
_WRITES_PER_S = 10
_SHORT, _PAUSED = 0.25, 0.11
"""Shares of `--seconds`. Home and lists take it whole, because they may pause for 30 s between two reads."""

Write = Callable[[], object]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument(
        "--workflows", type=options.positive_int, default=100_000, help="and as many keys and jobs"
    )
    parser.add_argument("--times", type=options.positive_int, default=5, help="how often to get each page")
    parser.add_argument("--seconds", type=options.positive, default=30, help="how long a list is open")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure, and return the figures."""
    # These need the extra `ui`, which the other measurements do without.
    from tests.ui import large, shop
    from tests.ui.serving import serving

    # The scrub comes and goes with some percent of a core, which would hide what is measured.
    command = ("env", "RAFTSTATE_SCRUB_RATE_BYTES_PER_S=0", *SERVE_COMMAND)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-")))
        cluster = stack.enter_context(LocalCluster(folder, nodes=3, port=0, command=command))
        cluster.wait_for_leader()
        store = stack.enter_context(connect(cluster.url, timeout=60))
        progress("filling the store")
        shop.fill(cluster.url)
        large.fill(store, args.workflows)
        store.put_many((f"many/{number:06}", b"value") for number in range(args.workflows))
        server = stack.enter_context(serving(cluster.url))
        progress("timing the pages")
        server.home()  # the first list of a day checks the index
        paths = shop.pages(server) | large.PAGES | LARGE
        times = {name: large.page_ms(server, path, args.times) for name, path in paths.items()}
        meter = _Meter(server, [node.pid for node in cluster.nodes], args.seconds)
        return {"page_ms": times, "cpu_percent": _costs(store, meter)}


class _Meter:
    """Measures what the server adds to the nodes' work."""

    def __init__(self, server: Server, pids: list[int], seconds: float) -> None:
        self._server = server
        self._pids = pids
        self._seconds = seconds

    def added(self, view: str, write: Write | None = None, share: float = _SHORT) -> float:
        """Return the percent of a core that an open page adds, while `write` is called ten times a second."""
        progress(f"open: {view}")
        before = self._paused(write)
        with _opened(self._server, view):
            during = self._percent(share, write)
        after = self._paused(write)
        return max(it - (one + other) / 2 for it, one, other in zip(during, before, after, strict=True))

    def _paused(self, write: Write | None) -> list[float]:
        self._server.get("me")  # by its answer, the server has ended the last page
        os.kill(self._server.pid, signal.SIGSTOP)
        try:
            return self._percent(_PAUSED, write)
        finally:
            os.kill(self._server.pid, signal.SIGCONT)

    def _percent(self, share: float, write: Write | None) -> list[float]:
        began, before = time.perf_counter(), [cpu_seconds([pid]) for pid in self._pids]
        for tick in range(max(1, round(self._seconds * share * _WRITES_PER_S))):
            if write is not None:
                write()
            time.sleep(max(0, began + (tick + 1) / _WRITES_PER_S - time.perf_counter()))
        passed = time.perf_counter() - began
        return [
            (cpu_seconds([pid]) - old) / passed * 100 for pid, old in zip(self._pids, before, strict=True)
        ]


@contextmanager
def _opened(server: Server, view: str) -> Iterator[None]:
    """Read the stream of a page, as its script does."""
    where, heard = urlsplit(server.url), []
    with create_connection((where.hostname, where.port)) as connection:
        head = f"Host: {where.netloc}\r\nCookie: {server.headers['Cookie']}"
        connection.sendall(f"GET /live/{view} HTTP/1.1\r\n{head}\r\n\r\n".encode())
        assert connection.recv(12).endswith(b"200"), view
        reader = threading.Thread(target=lambda: heard.extend(iter(lambda: connection.recv(1 << 16), b"")))
        reader.start()
        try:
            yield
        finally:
            connection.shutdown(SHUT_RDWR)
            reader.join()
    assert b"event: failure" not in b"".join(heard), view


def _costs(store: Client, meter: _Meter) -> dict[str, float]:
    costs = {
        "home": meter.added("home", share=1),
        "workflows": meter.added("workflows", share=1),
        "workflow, idle": meter.added("workflow?name=invoices/march"),
    }
    workflow, chat = store.workflow("busy"), store.conversation("busy")
    for number in range(50):
        workflow.checkpoint(number)
        chat.append({"role": "user", "content": "word " * 50}, id=str(number), pending=number == 49)
    keys = [(f"many/{number:06}", b"value") for number in range(20)]
    with chat.answer("49") as answer:
        growing = meter.added("conversation?name=busy", lambda: answer.write("word "))
    return costs | {
        "conversation, an answer grows": growing,
        "workflow, 10 checkpoints a second": meter.added(
            "workflow?name=busy", lambda: workflow.checkpoint(time.time())
        ),
        "keys, 200 puts a second": meter.added("keys?prefix=many/", lambda: store.put_many(keys)),
    }


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures as two tables."""
    times = Table("page", "p50, ms", "longest, ms", box=SIMPLE_HEAD)
    for name, each in figures["page_ms"].items():
        times.add_row(name, f"{each['p50']:.0f}", f"{each['max']:.0f}")
    costs = Table("open page", "% of a core", box=SIMPLE_HEAD)
    for name, percent in figures["cpu_percent"].items():
        costs.add_row(name, f"{percent:.2f}")
    console.print(times, costs)
