"""Measures many LangGraph chats at once on one system, for `agents`, and prints the figures as JSON.

    python -m bench.chats SYSTEM CHATS SECONDS

This is a program of its own, because only a new process can load the library that slows syncs. Each chat has
a thread, and does the turns of `agents` one after the other.
"""

from __future__ import annotations

import json
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench import agents, savers
from bench.load import percentile
from bench.systems import OURS
from raftstate import connect
from raftstate.supervisor import LocalCluster

CONNECTIONS_MAX = 64
"""Of the pool. PostgreSQL accepts 100 by default."""


@contextmanager
def _savers(system: str, scratch: Path, chat_count: int) -> Iterator[list[Any]]:
    """Start a system, and yield the saver of each chat."""
    if system == OURS:
        from raftstate.integrations.langgraph import RaftSaver

        with LocalCluster(scratch / "raftstate", nodes=3, port=0) as cluster:
            cluster.wait_for_leader()
            with connect(cluster.url, timeout=30) as store:
                yield [RaftSaver(store)] * chat_count
        return
    from langgraph.checkpoint.postgres import PostgresSaver
    from psycopg.rows import dict_row
    from psycopg_pool import ConnectionPool

    options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}  # as `from_conn_string`
    with (
        savers.postgres(scratch, standby=system == savers.STANDBY) as address,
        ConnectionPool(address, min_size=min(chat_count, CONNECTIONS_MAX), kwargs=options) as pool,
    ):
        pool.wait()
        PostgresSaver(pool).setup()
        # A saver holds a lock during each call, so a shared one would use one connection at a time.
        yield [PostgresSaver(pool) for _ in range(chat_count)]


def time_chats(chats: list[Iterator[object]], seconds: float) -> dict[str, float]:
    """Time rounds until `seconds` are over. In a round, all chats do a whole thread at once."""

    def time_turns(chat: Iterator[object]) -> list[float]:
        latencies = []
        for _ in range(agents.THREAD_TURNS):
            began = time.perf_counter()
            next(chat)
            latencies.append(time.perf_counter() - began)
        return latencies

    with ThreadPoolExecutor(len(chats)) as threads:
        list(threads.map(time_turns, chats))  # warm-up
        latencies: list[float] = []
        began = time.perf_counter()
        while not latencies or time.perf_counter() < began + seconds:
            latencies += (each for its in threads.map(time_turns, chats) for each in its)
        elapsed_s = time.perf_counter() - began
    latencies.sort()
    return {
        "turns_per_s": len(latencies) / elapsed_s,
        "p50_ms": statistics.median(latencies) * 1e3,
        "p90_ms": percentile(latencies, 0.9) * 1e3,
    }


def main(system: str, chat_count: int, seconds: float) -> None:
    """Measure a new instance of a system."""
    import langsmith

    langsmith.configure(enabled=False)  # the environment may tell LangGraph to upload each turn
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
        _savers(system, Path(scratch), chat_count) as each_saver,
    ):
        chats = [agents._turns(saver, f"chat-{number}") for number, saver in enumerate(each_saver)]
        print(json.dumps(time_chats(chats, seconds)))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
