"""Measures searches in one owner's memories on three nodes, beside LangGraph's `InMemoryStore`.

    vectors          `memory.search` with an embedding, in a process that has searched before
    words            the same without an embedding
    after-a-write    `vectors`, right after a memory was added
    RaftStore        LangGraph's interface on the same nodes. It reads all items for each search
    InMemoryStore    LangGraph's own store, with the same vectors in this process's memory

The systems take turns. "first" is the first search of a new process, which reads all memories. Texts have 12
words of a made-up language whose words are as unevenly frequent as real ones; queries have 4. Vectors are
random, and the time for an embedding is left out. Results are compared with those of a plain loop.
"""

from __future__ import annotations

import argparse
import operator
import random
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from math import hypot
from pathlib import Path
from statistics import median
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench import savers
from bench.options import positive_int
from bench.output import ROOT, progress
from chaos.errors import UnavailableError
from raftstate import connect
from raftstate.supervisor import LocalCluster

HELP = "measure searches in memories, beside LangGraph's InMemoryStore"
OWNER, LIMIT, CHECKED = "ann", 10, 3
VOCABULARY = 20_000

Search = Callable[[str], list[str]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--memories", type=positive_int, default=10_000, help="how many the owner has")
    parser.add_argument("--numbers", type=positive_int, default=384, help="the length of an embedding")
    parser.add_argument("--searches", type=positive_int, default=15, help="how many each system answers")
    parser.add_argument("--alone", action="store_true", help="leave out LangGraph's stores")


def embed(numbers: int, texts: list[str]) -> list[list[float]]:
    """Return a random vector for each text, always the same."""
    import numpy

    draws = (numpy.random.default_rng(zlib.crc32(text.encode())) for text in texts)
    return [draw.standard_normal(numbers, "f").tolist() for draw in draws]


def require_peers(args: argparse.Namespace) -> None:
    """Raise `UnavailableError` that says what to install, if anything is missing."""
    if fault := savers.missing_module("numpy") or (not args.alone and savers.missing_module("langgraph")):
        raise UnavailableError(fault)


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the systems in turns, and return the figures."""
    require_peers(args)
    texts, queries = _texts(args.memories, 12), _texts(args.searches, 4)
    embedding = partial(embed, args.numbers)
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(prefix="raftstate-bench-")))
        cluster = running.enter_context(LocalCluster(folder, nodes=3, port=0))
        cluster.wait_for_leader()
        store = running.enter_context(connect(cluster.url, timeout=60))
        memory, start = store.memory(OWNER, embed=embedding), time.perf_counter()
        for first in range(0, len(texts), 10_000):
            progress(f"{first:,} of {len(texts):,} memories are stored")
            memory.add_many(texts[first : first + 10_000])
        added_per_s = len(texts) / (time.perf_counter() - start)
        first_ms = {"vectors": _first_ms(cluster.url, args.numbers), "words": _first_ms(cluster.url, 0)}
        searches = {"vectors": _search_of(memory)}
        if not args.alone:
            searches |= _of_langgraph(store, texts, embedding, args.numbers)
        expected = _plain_loop(texts, queries[:CHECKED], embedding)
        same = {name: [*map(search, queries[:CHECKED])] == expected for name, search in searches.items()}
        times = _in_turns(searches, queries) | _in_turns({"words": _search_of(store.memory(OWNER))}, queries)
        times["after-a-write"] = median(
            _timed_ms(searches["vectors"], memory.add(query).text) for query in queries
        )
    systems = {
        name: {"p50_ms": ms, "first_ms": first_ms.get(name), "same_as_plain_loop": same.get(name)}
        for name, ms in times.items()
    }
    ours = () if args.alone else ("vectors", "after-a-write", "RaftStore")
    ratio = {f"{name} / InMemoryStore": times[name] / times["InMemoryStore"] for name in ours}
    return {"systems": systems, "ratio": ratio, "added_per_s": added_per_s}


def _texts(count: int, words: int) -> list[str]:
    draw = random.Random(0)
    vocabulary = [
        "".join(draw.choices("abcdefghiklmnoprstuv", k=draw.randint(3, 9))) for _ in range(VOCABULARY)
    ]
    weights = list(accumulate(1 / rank for rank in range(1, VOCABULARY + 1)))
    draw.seed(words)
    texts: dict[str, None] = {}
    while len(texts) < count:
        texts[" ".join(draw.choices(vocabulary, cum_weights=weights, k=words))] = None
    return list(texts)


def _search_of(memory: Any) -> Search:
    return lambda query: [each.text for each in memory.search(query, LIMIT)]


def _of_langgraph(client: Any, texts: list[str], embedding: Any, numbers: int) -> dict[str, Search]:
    from langgraph.store.base import PutOp
    from langgraph.store.memory import InMemoryStore

    from raftstate.integrations.langgraph import RaftStore

    def search(store: Any, query: str) -> list[str]:
        return [each.value["text"] for each in store.search((OWNER,), query=query, limit=LIMIT)]

    index = {"dims": numbers, "embed": lambda them: embedding(them), "fields": ["text"]}
    stores = {"RaftStore": RaftStore(client, index=index), "InMemoryStore": InMemoryStore(index=index)}
    puts = [PutOp((OWNER,), str(number), {"text": text}) for number, text in enumerate(texts)]
    for store in stores.values():
        for first in range(0, len(puts), 1_000):
            store.batch(puts[first : first + 1_000])
    return {name: partial(search, store) for name, store in stores.items()}


def _plain_loop(texts: list[str], queries: list[str], embedding: Any) -> list[list[str]]:
    wanted = embedding(queries)
    scores: list[dict[str, float]] = [{} for _ in queries]
    for text in texts:
        [vector] = embedding([text])
        for query, its in zip(wanted, scores, strict=True):
            its[text] = sum(map(operator.mul, query, vector)) / hypot(*vector)
    return [sorted(its, key=its.__getitem__, reverse=True)[:LIMIT] for its in scores]


def _in_turns(searches: dict[str, Search], queries: list[str]) -> dict[str, float]:
    for search in searches.values():
        search(queries[0])
    turns = [{name: _timed_ms(search, query) for name, search in searches.items()} for query in queries]
    return {name: median(turn[name] for turn in turns) for name in searches}


def _timed_ms(search: Search, query: str) -> float:
    start = time.perf_counter()
    search(query)
    return (time.perf_counter() - start) * 1_000


def _first_ms(url: str, numbers: int) -> float:
    code = f"from bench.memory import print_first_ms; print_first_ms({url!r}, {numbers})"
    return float(
        subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    )


def print_first_ms(url: str, numbers: int) -> None:
    """Connect, search once, and print how long that took. `numbers`: 0 searches by words."""
    [query] = _texts(1, 4)
    with connect(url, timeout=60) as store:
        print(
            _timed_ms(
                _search_of(store.memory(OWNER, embed=partial(embed, numbers) if numbers else None)), query
            )
        )


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the times and their ratios."""
    table = Table(
        f"{args.memories:,} memories", "median, ms", "first, ms", "as a plain loop", box=SIMPLE_HEAD
    )
    for name, its in figures["systems"].items():
        same = {True: "yes", False: "NO", None: ""}[its["same_as_plain_loop"]]
        table.add_row(
            name, f"{its['p50_ms']:,.1f}", f"{its['first_ms']:,.0f}" if its["first_ms"] else "", same
        )
    console.print(table)
    for name, ratio in figures["ratio"].items():
        console.print(f"{name}: {ratio:.2f}")
    console.print(f"add_many: {figures['added_per_s']:,.0f} memories a second")
