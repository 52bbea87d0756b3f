"""Measures the disk space of a long conversation if each turn saves a checkpoint of all of it.

The state is a list of messages that grows by two with every turn. Each system saves it in its own way. All
checkpoints are read back and compared, and then the database is compacted. `stored_bytes` is the size of the
used pages in one replica's database, without its log. LangGraph's savers get the whole list each time, as its
graphs do by default.

The text is made of frequent and rare words of an invented language, so that it compresses about as well as
prose.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import savers
from bench.housekeeping import until_swept
from bench.options import positive_int
from bench.output import progress
from bench.systems import OURS, parse_peers
from raftstate import connect
from raftstate.supervisor import LocalCluster

HELP = "measure the size of the checkpoints of a long conversation"
SEED = 20_250_101
WORDS = 5_000
ANSWER_SHARE = 0.8
"""The assistant's share of the text of a turn."""

Messages = list[dict[str, str]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--turns", type=positive_int, default=200)
    parser.add_argument("--text-bytes", type=positive_int, default=400_000, help="text in all turns together")
    parser.add_argument("--peers", default=",".join(savers.PEERS), help="comma-separated; '' for none")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Save the same conversation in each system, and return the figures."""
    names = [OURS, *parse_peers(args.peers, savers.PEERS, savers.missing)]
    messages = _conversation(args.turns, args.text_bytes)
    about = {
        "text_bytes": sum(len(message["content"]) for message in messages),
        "final_state_bytes": len(msgspec.msgpack.encode(messages)),
    }
    systems = {}
    for name in names:
        progress(f"{name}: {args.turns} turns")
        with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
            systems[name] = {"stored_bytes": SAVERS[name](Path(scratch), messages), **about}
    return {"systems": systems}


def _conversation(turns: int, text_bytes: int) -> Messages:
    """Return the messages of all turns."""
    draw = random.Random(SEED)
    letters = "etaoinshrdlucmfwypvbgkjqxz"
    words = ["".join(draw.choices(letters, range(26, 0, -1), k=draw.randint(2, 10))) for _ in range(WORDS)]
    often = [1 / place for place in range(1, WORDS + 1)]
    messages = []
    for _ in range(turns):
        for role, share in (("user", 1 - ANSWER_SHARE), ("assistant", ANSWER_SHARE)):
            size = round(text_bytes / turns * share)
            text = " ".join(draw.choices(words, often, k=size))[:size]
            messages.append({"role": role, "content": text})
    return messages


def _states(messages: Messages) -> Iterator[Messages]:
    """Yield the conversation after each turn."""
    for end in range(2, len(messages) + 1, 2):
        yield messages[:end]


def _require_equal(found: object, saved: Messages) -> None:
    if found != saved:
        raise RuntimeError(f"the checkpoint of turn {len(saved) // 2} does not hold what was saved")


def _in_raftstate(scratch: Path, messages: Messages) -> int:
    with LocalCluster(scratch / "raftstate", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        with connect(cluster.url, timeout=30) as store:
            chat = store.workflow("chat")
            saved = {chat.checkpoint(state).id: state for state in _states(messages)}
            [node] = store.status()
            store.compact(node.revision)
            asyncio.run(until_swept(cluster, node.revision))
            for id, state in saved.items():
                restored = chat.restore(id)
                _require_equal(restored and restored.state, state)
            [node] = store.status()
            return node.state_bytes - node.state_free_bytes


def _in_langgraph(saver: Any, messages: Messages) -> None:
    """Save the conversation with one of LangGraph's savers, and read it back."""
    configs = list(savers.put_states(saver, "chat", "messages", _states(messages)))
    for config, state in zip(configs, _states(messages), strict=True):
        _require_equal(saver.get_tuple(config).checkpoint["channel_values"]["messages"], state)


def _in_sqlite(scratch: Path, messages: Messages) -> int:
    with savers.sqlite_saver(scratch) as saver:
        _in_langgraph(saver, messages)
        saver.conn.execute("VACUUM")
        sizes = [saver.conn.execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "page_size")]
        return int(sizes[0] * sizes[1])


def _in_postgres(scratch: Path, messages: Messages) -> int:
    with savers.postgres_saver(scratch) as saver:
        _in_langgraph(saver, messages)
        saver.conn.execute("VACUUM FULL")
        tables = "SELECT sum(pg_total_relation_size(relid)) AS size FROM pg_stat_user_tables"
        return int(saver.conn.execute(tables).fetchone()["size"])


SAVERS: dict[str, Callable[[Path, Messages], int]] = {
    OURS: _in_raftstate,
    savers.SQLITE: _in_sqlite,
    savers.POSTGRES: _in_postgres,
}
"""Each function saves a conversation in a new database, and returns the database's size after compaction."""


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures for people."""
    first = figures["systems"][OURS]
    console.print(
        f"{args.turns} turns with {first['text_bytes']:,} bytes of text, a checkpoint after each;"
        f" the last state has {first['final_state_bytes']:,} bytes"
    )
    table = Table(box=SIMPLE_HEAD)
    for column in ("system", "stored bytes", "over the last state"):
        table.add_column(column, justify="left" if column == "system" else "right")
    for name, row in figures["systems"].items():
        times = row["stored_bytes"] / row["final_state_bytes"]
        table.add_row(name, f"{row['stored_bytes']:,}", f"{times:.2f}")
    console.print(table)
