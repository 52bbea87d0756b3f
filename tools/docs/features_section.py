"""Turns the results of `python -m bench features` into a section of evidence/performance.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from bench.features.tables import SHOWN
from tools.docs.figures import exactly, ratio, short
from tools.docs.text_blocks import prose, table

METHOD = """
One program makes one call at a time (`features`). The peer is what you might use instead; only etcd has three
nodes, and the others keep one copy. A *floor* does less work than our call, and shows what the bare data
cost. Each call is timed at two sizes, and the table shows the larger one. *Growth* is its time over that at
the smaller size, which is {factor} times less. *Requests* are the client's reads and writes. The command
prints more features and stores.
"""
STORES = {"nodes": "three nodes", "folder": "a folder", "sqlite": "SQLite", "postgres": "PostgreSQL"}


def features(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about single features, with the worst ratio first."""
    largest = {(row["feature"], row["engine"]): row for row in figures["rows"]}
    rows = sorted((largest[each] for each in SHOWN), key=lambda row: -row["peer"]["ratio"])
    yield prose(METHOD.format(**figures))
    headings = "call", "store", "size", "ms", "growth", "requests", "peer", "over the peer"
    yield table(headings, [*map(_cells, rows)])


def _cells(row: dict[str, Any]) -> list[str]:
    return [
        row["what"],
        STORES[row["engine"]],
        "" if row["size"] is None else f"{row['size']:,} {row['unit']}",
        short(row["ms"]),
        "" if row["growth"] is None else short(row["growth"]),
        str(row["reads"] + row["writes"]) if "reads" in row else "",
        row["peer"]["name"],
        ratio(exactly(row["peer"]["ratio"]), exactly(1)),
    ]
