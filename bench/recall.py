"""Measures how much a search in memories finds, on the LoCoMo benchmark.

    python -m bench recall locomo10.json --embed models:embed --conversations 6-10

LoCoMo is by Maharana and others (2024), and not part of this repository: take `data/locomo10.json` from
github.com/snap-research/locomo. Each turn of a conversation is one memory, "Speaker: text". A question names
the turns that hold its answer. Its recall is the share of them among the first ten results. The figure is
the mean over the questions of the categories 1 to 4; category 5 has no answers.

The peer is what one would build in an hour: SQLite's FTS5 with its stemmer, alone and fused with the cosine
by reciprocal ranks. Our weights were chosen on the first five conversations, so the other five judge them.
"""

from __future__ import annotations

import argparse
import json
import re
import sqlite3
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from pkgutil import resolve_name
from statistics import mean
from typing import Any, NamedTuple

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.output import progress
from chaos.errors import UnavailableError
from raftstate import Client, connect

HELP = "measure how much a search in memories finds, on the LoCoMo benchmark"
LIMIT = 10
FUSED, RANK_OFFSET = 100, 60
"""The peer fuses so many results of each search, with the usual constant of reciprocal rank fusion."""

Search = Callable[[str, int], list[str]]
"""Takes a question and a limit, and returns texts."""


class Conversation(NamedTuple):
    """`questions`: each with the texts of the turns that hold its answer."""

    turns: list[str]
    questions: list[tuple[str, set[str]]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("file", help="LoCoMo's locomo10.json")
    parser.add_argument("--embed", metavar="MODULE:FUNCTION", help="without it, only words are measured")
    parser.add_argument("--embed-query", metavar="MODULE:FUNCTION", help="for questions, if they differ")
    parser.add_argument("--conversations", choices=("1-5", "6-10", "1-10"), default="1-10")


def read(file: str) -> list[Conversation]:
    """Return the conversations of a file. Raises `UnavailableError` if it is not LoCoMo's."""
    try:
        return [_conversation(sample) for sample in json.loads(Path(file).read_bytes())]
    except (OSError, ValueError, LookupError, OverflowError, TypeError, AttributeError) as error:
        raise UnavailableError(
            f"{file} can't be read as LoCoMo's locomo10.json: {type(error).__name__}: {error}"
        ) from error


def _conversation(sample: dict[str, Any]) -> Conversation:
    parts = sample["conversation"]
    numbers = sorted(int(found[1]) for name in parts if (found := re.fullmatch(r"session_(\d+)", name)))
    sessions = [parts[f"session_{number}"] for number in numbers]
    texts = {turn["dia_id"]: turn["speaker"] + ": " + turn["text"] for turns in sessions for turn in turns}
    questions = []
    for asked in sample["qa"]:
        named = re.findall(r"D\d+:\d+", " ".join(asked["evidence"]))  # some entries name several turns
        evidence = {texts[turn] for turn in named if turn in texts}
        if int(asked["category"]) <= 4 and evidence:
            questions.append((asked["question"], evidence))
    return Conversation(list(dict.fromkeys(texts.values())), questions)


def _ours(store: Client, owner: str, **options: Any) -> Search:
    memory = store.memory(owner, **options)
    return lambda query, limit: [each.text for each in memory.search(query, limit, renew=False)]


def _fts5(database: sqlite3.Connection, turns: list[str]) -> Search:
    database.execute("CREATE VIRTUAL TABLE turns USING fts5(text, tokenize='porter unicode61')")
    database.executemany("INSERT INTO turns VALUES (?)", [(turn,) for turn in turns])

    def search(query: str, limit: int) -> list[str]:
        words = " OR ".join(f'"{word}"' for word in re.findall(r"\w+", query))
        found = database.execute("SELECT text FROM turns(?) ORDER BY rank LIMIT ?", (words, limit))
        return [text for (text,) in found]

    return search


def _fused(*searches: Search) -> Search:
    def search(query: str, limit: int) -> list[str]:
        scores: dict[str, float] = defaultdict(float)
        for each in searches:
            for rank, text in enumerate(each(query, FUSED), 1):
                scores[text] += 1 / (RANK_OFFSET + rank)
        return [text for text, _ in Counter(scores).most_common(limit)]

    return search


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Return the number of questions, and the recall of each search."""
    first, last = map(int, args.conversations.split("-"))
    conversations = read(args.file)[first - 1 : last]
    if not any(each.questions for each in conversations):
        raise UnavailableError(f"{args.file} has no questions in the conversations {args.conversations}")
    embed = resolve_name(args.embed) if args.embed else None
    model = {"embed": embed, "embed_query": resolve_name(args.embed_query) if args.embed_query else None}
    recalls = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder, connect(f"embedded:{folder}", timeout=60) as store:
        for number, (turns, questions) in enumerate(conversations, first):
            progress(f"conversation {number}: {len(turns)} turns, {len(questions)} questions")
            owner = f"conversation {number}"
            store.memory(owner, embed=embed).add_many(turns)
            with closing(sqlite3.connect(":memory:")) as database:
                searches = {"words": _ours(store, owner), "fts5": _fts5(database, turns)}
                searches["words+neighbors"] = _ours(store, owner, neighbors=True)
                if embed is not None:
                    searches["meaning"] = _ours(store, owner, **model)
                    for name, fusion in (("hybrid", "fixed"), ("adaptive", "adaptive")):
                        options = {**model, "hybrid": True, "fusion": fusion}
                        searches[name] = _ours(store, owner, **options)
                        searches[f"{name}+neighbors"] = _ours(store, owner, **options, neighbors=True)
                    searches["fts5+meaning"] = _fused(searches["fts5"], searches["meaning"])
                for name, search in searches.items():
                    for question, evidence in questions:
                        recalls[name].append(len(evidence & {*search(question, LIMIT)}) / len(evidence))
    return {
        "questions": len(recalls["words"]),
        "recall": {name: mean(each) for name, each in recalls.items()},
    }


def print_figures(console: Console, _args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the result of `run`."""
    table = Table("search", f"recall at {LIMIT}, {figures['questions']} questions", box=SIMPLE_HEAD)
    for name, recall in figures["recall"].items():
        table.add_row(name, f"{recall:.3f}")
    console.print(table)
