"""Measures what an agent waits for, one call at a time, beside LangGraph's savers of SQLite and PostgreSQL.

    operation   raftstate                           a saver
    checkpoint  `Workflow.checkpoint`, small state  `put` of the same state
    ..._1mb     the same with a state of 1 or 10 MB, in which one message of 1 KB has changed
    step        `WorkflowRun.step`, small result    `put_writes` of the same result
    turn        `invoke` of a graph with a channel of messages and one node, with durability="sync"

The savers have no workflows, so `put` and `put_writes` stand in. A step does more than `put_writes`: it first
looks for a stored result. All calls are synchronous, and every write is on disk when its call returns. The
systems take turns, as in `compare`.

Then the servers get many chats at once (`chats`): as the disk is, and with 1 ms added to each sync.
"""

from __future__ import annotations

import argparse
import json
import random
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import savers, slow_sync
from bench.compare import SEED, in_turns, summary
from bench.load import percentile
from bench.options import positive, positive_int
from bench.output import describe_machine, progress
from bench.systems import OURS, parse_peers
from chaos.errors import UnavailableError
from raftstate import connect
from raftstate.supervisor import LocalCluster

HELP = "measure a lone checkpoint, a step and a LangGraph turn, and many chats at once"
EMBEDDED = "raftstate-embedded"
SQLITE = "raftstate-sqlite"
PEERS = (*savers.PEERS, savers.STANDBY)
LARGE = {"checkpoint_1mb": 1_000, "checkpoint_10mb": 10_000}
"""The messages in each large state."""
OPERATIONS = ("checkpoint", "step", "turn", *LARGE)
MESSAGE_BYTES = 1_000
TEXT_BYTES = 256
"""The text in a state, a result or a message."""
THREAD_TURNS = 10
"""A turn takes longer as its thread grows. So only whole threads of this length are measured: a faster system
gets more threads, not longer ones."""
SERVERS = (OURS, savers.POSTGRES, savers.STANDBY)
"""The systems that get many chats at once."""
DISKS = {"plain": "as the disk is", "slow_sync": "1 ms more for each sync"}


class Subject(NamedTuple):
    """A running system. `operations` has an endless iterator for each of `OPERATIONS`: `next` does one."""

    settings: str
    operations: dict[str, Iterator[object]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--seconds", type=positive, default=1.0, help="duration of each operation in a run")
    parser.add_argument("--runs", type=positive_int, default=3, help="runs of each system")
    parser.add_argument("--chats", type=positive_int, default=40, help="how many chats run at once")
    parser.add_argument("--peers", default=",".join(PEERS), help="comma-separated; '' for none")


def systems(peers: str) -> list[str]:
    """Return the systems to measure. Raises `UnavailableError` that says what to install."""
    if fault := savers.missing_module("langgraph.graph"):
        raise UnavailableError(fault)
    return [OURS, EMBEDDED, SQLITE, *parse_peers(peers, PEERS, savers.missing)]


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    names = systems(args.peers)
    runs: dict[str, list[dict[str, dict[str, float]]]] = {name: [] for name in names}
    settings = {}
    for number, name in in_turns(names, args.runs):
        progress(f"run {number} of {args.runs}: {name}")
        settings[name], measured = measure_system(name, args.seconds)
        runs[name].append(measured)
    return {
        "systems": {
            name: {
                **{operation: summary([each[operation] for each in its]) for operation in OPERATIONS},
                "settings": settings[name],
            }
            for name, its in runs.items()
        },
        "many_chats": measure_chats([name for name in names if name in SERVERS], args),
    }


def measure_chats(names: list[str], args: argparse.Namespace) -> dict[str, dict[str, Any]]:
    """Return the figures of many chats for each of `DISKS` and each system. A skipped disk is left out."""
    with ExitStack() as stack:
        environments: dict[str, dict[str, str] | None] = {"plain": None}
        try:
            environments["slow_sync"] = stack.enter_context(slow_sync.environment())
        except UnavailableError as error:
            progress(f"skipping many chats with {DISKS['slow_sync']}: {error}")
        runs: dict[str, dict[str, list[dict[str, float]]]] = {disk: {} for disk in environments}
        for number, name in in_turns(names, args.runs):
            for disk, environment in environments.items():
                progress(f"run {number} of {args.runs}: {name}, {args.chats} chats, {DISKS[disk]}")
                runs[disk].setdefault(name, []).append(_run_chats(name, args, environment))
    return {disk: {name: summary(each) for name, each in its.items()} for disk, its in runs.items()}


def _run_chats(name: str, args: argparse.Namespace, environment: dict[str, str] | None) -> dict[str, float]:
    command = [sys.executable, "-m", "bench.chats", name, str(args.chats), str(args.seconds)]
    # In a session of its own, so that a Ctrl-C doesn't interrupt it again while it stops its servers.
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as child:
        try:
            printed, _ = child.communicate()
        finally:
            child.terminate()
            child.wait()
    if child.returncode != 0:
        raise UnavailableError(f"the chats on {name} have failed with exit code {child.returncode}")
    return json.loads(printed)


def measure_system(name: str, seconds: float) -> tuple[str, dict[str, dict[str, float]]]:
    """Start a new instance of a system, and time each operation. Returns (settings, figures)."""
    from langsmith import tracing_context

    with (
        tracing_context(enabled=False),  # the environment may tell LangGraph to upload each turn
        tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
        SUBJECTS[name](Path(scratch)) as (settings, operations),
    ):
        small = {name: time_calls(calls, seconds) for name, calls in operations.items() if name not in LARGE}
        large = {name: time_calls(operations[name], seconds / 2, round_calls=1) for name in LARGE}
        return settings, small | large


def time_calls(
    calls: Iterator[object],
    seconds: float,
    now: Callable[[], float] = time.perf_counter,
    round_calls: int = THREAD_TURNS,
) -> dict[str, float]:
    """Time rounds of calls until `seconds` are over, after one round of warm-up."""
    for _ in range(round_calls):
        next(calls)
    latencies: list[float] = []
    end = now() + seconds
    while not latencies or now() < end:
        for _ in range(round_calls):
            began = now()
            next(calls)
            latencies.append(now() - began)
    latencies.sort()
    return {
        "calls": len(latencies),
        "p50_ms": statistics.median(latencies) * 1e3,
        "p90_ms": percentile(latencies, 0.9) * 1e3,
    }


def _texts() -> Iterator[str]:
    """Yield the same texts for every system. They all differ, so that none can be stored as a repeat."""
    draw = random.Random(SEED)
    while True:
        yield draw.randbytes(TEXT_BYTES // 2).hex()


def _states() -> Iterator[dict[str, object]]:
    return ({"number": number, "text": text} for number, text in enumerate(_texts()))


def _large_states(size: int) -> Iterator[dict[str, object]]:
    """Yield states of so many messages. Each has one new message in place of another."""
    draw = random.Random(SEED)

    def message() -> dict[str, str]:
        return {"role": "user", "content": draw.randbytes(MESSAGE_BYTES // 2).hex()}

    messages = [message() for _ in range(size)]
    while True:
        messages[draw.randrange(size)] = message()
        yield {"messages": messages}


def _turns(saver: Any, name: str = "chat") -> Iterator[object]:
    """Do a turn for each `next`: a question and its answer. The ids of the threads begin with `name`."""
    from langgraph.graph import START, MessagesState, StateGraph

    texts = _texts()
    builder = StateGraph(MessagesState).add_node("answer", lambda _: {"messages": [("ai", next(texts))]})
    graph = builder.add_edge(START, "answer").compile(checkpointer=saver)
    for thread in count():
        config = {"configurable": {"thread_id": f"{name}-{thread}"}}
        for turn in range(1, THREAD_TURNS + 1):
            messages = graph.invoke({"messages": [("user", next(texts))]}, config, durability="sync")[
                "messages"
            ]
            if len(messages) != 2 * turn:
                raise RuntimeError(f"a thread has {len(messages)} messages after {turn} turns")
            yield messages


@contextmanager
def _raftstate(url: str, settings: str) -> Iterator[Subject]:
    from raftstate.integrations.langgraph import RaftSaver

    with connect(url, timeout=30) as store, store.workflow("steps").claim() as run, RaftSaver(store) as saver:
        operations = {
            "checkpoint": map(store.workflow("checkpoints").checkpoint, _states()),
            "step": (run.step(f"step-{number}", dict, result) for number, result in enumerate(_states())),
            "turn": _turns(saver),
            **{name: map(store.workflow(name).checkpoint, _large_states(n)) for name, n in LARGE.items()},
        }
        yield Subject(settings, operations)


@contextmanager
def _cluster(scratch: Path) -> Iterator[Subject]:
    with LocalCluster(scratch / "raftstate", nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        settings = "3 nodes on loopback, fsync on a majority before every acknowledgement, Client"
        with _raftstate(cluster.url, settings) as subject:
            yield subject


def _embedded(scratch: Path) -> AbstractContextManager[Subject]:
    settings = "1 node in the client's process, fsync before every acknowledgement, Client"
    return _raftstate(f"embedded:{scratch / 'raftstate'}", settings)


def _file(scratch: Path) -> AbstractContextManager[Subject]:
    settings = f"1 file of SQLite {sqlite3.sqlite_version}, fsync before every acknowledgement, Client"
    return _raftstate(f"sqlite:///{scratch / 'state.db'}", settings)


def _of_saver(saver: Any) -> dict[str, Iterator[object]]:
    [config] = savers.put_states(saver, "steps", "state", [{}])
    return {
        "checkpoint": savers.put_states(saver, "checkpoints", "state", _states()),
        "step": (
            saver.put_writes(config, [("result", result)], f"step-{number}")
            for number, result in enumerate(_states())
        ),
        "turn": _turns(saver),
        **{name: savers.put_states(saver, name, "state", _large_states(n)) for name, n in LARGE.items()},
    }


@contextmanager
def _sqlite(scratch: Path) -> Iterator[Subject]:
    with savers.sqlite_saver(scratch) as saver:
        [journal] = saver.conn.execute("PRAGMA journal_mode").fetchone()
        settings = (
            f"SQLite {sqlite3.sqlite_version} in the client's process, journal_mode={journal.upper()},"
            " synchronous=FULL, SqliteSaver"
        )
        yield Subject(settings, _of_saver(saver))


@contextmanager
def _postgres(scratch: Path, *, standby: bool = False) -> Iterator[Subject]:
    with savers.postgres_saver(scratch, standby=standby) as saver:
        server = savers.describe_postgres(saver.conn.info.server_version, standby=standby)
        yield Subject(f"{server}, PostgresSaver with one connection", _of_saver(saver))


SUBJECTS: dict[str, Callable[[Path], AbstractContextManager[Subject]]] = {
    OURS: _cluster,
    EMBEDDED: _embedded,
    SQLITE: _file,
    savers.SQLITE: _sqlite,
    savers.POSTGRES: _postgres,
    savers.STANDBY: partial(_postgres, standby=True),
}
"""Each function starts a system with its files in a folder."""


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    console.print(f"One call at a time; {describe_machine()}")
    table = Table(
        box=SIMPLE_HEAD,
        pad_edge=False,
        caption="p50 (p90) in ms, medians of the runs. A saver's checkpoint is put, its step put_writes",
    )
    table.add_column("system")
    for operation in OPERATIONS:
        table.add_column(operation, justify="right")
    for name, its in figures["systems"].items():
        table.add_row(
            name, *(f"{its[each]['p50_ms']:.2f} ({its[each]['p90_ms']:.2f})" for each in OPERATIONS)
        )
    console.print(table)
    console.print(_chats_table(args.chats, figures["many_chats"]))


def _chats_table(chat_count: int, disks: dict[str, dict[str, Any]]) -> Table:
    caption = f"{chat_count} chats at once: turns a second, and p50 (p90) of a turn in ms"
    table = Table("system", *DISKS.values(), box=SIMPLE_HEAD, pad_edge=False, caption=caption)
    cell = "{turns_per_s:,.0f}/s, {p50_ms:.1f} ({p90_ms:.1f})".format_map
    for name in disks["plain"]:
        table.add_row(name, *(cell(disks[disk][name]) if disk in disks else "skipped" for disk in DISKS))
    return table
