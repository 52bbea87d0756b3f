"""Measures how long each page takes, and what an open page costs the nodes (Linux only).

    python -m tests.ui.measure [--seconds 20] [--json FILE|-]

Three nodes hold the data of `shop`, 100,000 workflows, 100,000 keys under one prefix, and 10,000 jobs.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from socket import SHUT_RDWR, create_connection
from urllib.parse import urlsplit

import raftstate
from bench.output import commit, describe_machine, progress, write_json
from bench.processes import cpu_seconds
from raftstate.supervisor import SERVE_COMMAND, LocalCluster
from tests.ui import shop
from tests.ui.serving import Server, serving

TIMES = 9
LARGE = {
    "workflows, a later page": "/workflows?prefix=run/9",
    "workflows, status that none has": "/workflows?status=running",
    "workflows, time that none has": "/workflows?until=30d",
    "keys, 100,000 in a folder": "/keys?prefix=many/",
    "keys, 100,000 folders": "/keys?prefix=%5Cx07workflow%5Cx00",
    "jobs, 10,000": "/jobs?queue=bulk",
}
OPEN = {
    "home": "home",
    "workflows": "workflows",
    "workflows, filtered": "workflows?until=30d",
    "workflow": "workflow?name=invoices/march",
    "queues": "queues",
    "keys": "keys",
}


def fill(store: raftstate.Client, url: str) -> None:
    async def jobs() -> None:
        async with raftstate.connect_async(url, timeout=60) as other:
            for _ in range(20):
                await asyncio.gather(*(other.queue("bulk").add({"n": n}) for n in range(500)))

    shop.fill(url)
    shop.add_workflows(store, "run/", 100_000)
    store.put_many((f"many/{number:06}", b"value") for number in range(100_000))
    asyncio.run(jobs())


def page_ms(server: Server, path: str) -> dict[str, float]:
    """Return the times from the request to the last byte of a page."""
    times = []
    for _ in range(TIMES):
        began = time.perf_counter()
        assert server.ask(path).status == 200, path
        times.append((time.perf_counter() - began) * 1_000)
    return {"median": round(statistics.median(times), 1), "max": round(max(times), 1)}


@contextmanager
def page_open(server: Server, view: str) -> Iterator[None]:
    """Read the stream of a page, as its script does."""
    where = urlsplit(server.url)
    with create_connection((where.hostname, where.port)) as connection:
        connection.sendall(f"GET /live/{view} HTTP/1.1\r\nHost: {where.netloc}\r\n\r\n".encode())
        assert connection.recv(12).endswith(b"200")
        heard: list[bytes] = []
        reader = threading.Thread(target=lambda: heard.extend(iter(lambda: connection.recv(1 << 16), b"")))
        reader.start()
        yield
        connection.shutdown(SHUT_RDWR)
        reader.join()
        assert b"event: failure" not in b"".join(heard), view


def cpu_percent(pids: list[int], seconds: float, write: Callable[[], object] | None) -> list[float]:
    """Return each node's share of a core, while `write` is called ten times a second."""
    began, before = time.perf_counter(), [cpu_seconds([pid]) for pid in pids]
    for tick in range(round(seconds * 10)):
        if write is not None:
            write()
        time.sleep(max(0, began + (tick + 1) / 10 - time.perf_counter()))
    passed = time.perf_counter() - began
    return [(cpu_seconds([pid]) - old) / passed * 100 for pid, old in zip(pids, before, strict=True)]


def cost(server: Server, view: str, pids: list[int], seconds: float, write=None) -> float:
    """Return what an open page adds on the node to which it adds most, in percent of a core."""
    progress(f"open: {view}")
    without = cpu_percent(pids, seconds / 2, write)
    with page_open(server, view):
        with_page = cpu_percent(pids, seconds, write)
    again = cpu_percent(pids, seconds / 2, write)
    return round(
        max(it - (one + other) / 2 for it, one, other in zip(with_page, without, again, strict=True)), 2
    )


def busy_costs(server: Server, store: raftstate.Client, pids: list[int], seconds: float) -> dict[str, float]:
    workflow, chat = store.workflow("busy"), store.conversation("busy")
    workflow.checkpoint(0)
    for number in range(50):
        chat.append({"role": "user", "content": "word " * 50}, id=str(number), pending=number == 49)
    keys = [(f"many/{number:06}", b"value") for number in range(100)]
    with chat.answer("49") as answer:
        growing = cost(server, "conversation?name=busy", pids, seconds, lambda: answer.write("word "))
    return {
        "conversation, an answer grows": growing,
        "workflow, 10 checkpoints/s": cost(
            server, "workflow?name=busy", pids, seconds, lambda: workflow.checkpoint(time.time())
        ),
        "keys, 1,000 puts/s": cost(server, "keys?prefix=many/", pids, seconds, lambda: store.put_many(keys)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--seconds", type=float, default=20, help="for each open page; 0: only time the pages"
    )
    parser.add_argument("--json", metavar="FILE|-", help="write the figures there")
    args, costs = parser.parse_args(), {}
    # The scrub comes and goes with some percent of a core, which would hide what is measured.
    command = ("env", "RAFTSTATE_SCRUB_RATE_BYTES_PER_S=0", *SERVE_COMMAND)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(LocalCluster(folder, nodes=3, port=0, command=command))
        cluster.wait_for_leader()
        store = stack.enter_context(raftstate.connect(cluster.url, timeout=60))
        progress("filling the cluster")
        fill(store, cluster.url)
        server, pids = stack.enter_context(serving(cluster.url)), [node.pid for node in cluster.nodes]
        times = {name: page_ms(server, path) for name, path in (shop.pages(server) | LARGE).items()}
        if args.seconds:
            costs = {name: cost(server, view, pids, args.seconds) for name, view in OPEN.items()}
            costs |= busy_costs(server, store, pids, args.seconds)
    if args.json:
        write_json(
            args.json,
            {"machine": describe_machine(), "commit": commit(), "page_ms": times, "cpu_percent": costs},
        )
    if args.json != "-":
        for name, its in times.items():
            print(f"{name:<34}{its['median']:>7.1f} ms, at most {its['max']:>6.1f}")
        for name, percent in costs.items():
            print(f"open: {name:<30}{percent:>5.2f} % of a core")


if __name__ == "__main__":
    main()
