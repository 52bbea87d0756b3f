"""The tables of `python -m bench features`, and the rows that the manual shows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.against import short
from bench.features.feature import Feature
from bench.features.stage import Engine

SHOWN = (
    ("command.get", "nodes"),
    ("keys.get", "sqlite"),
    ("keys.get_many", "nodes"),
    ("keys.put_encrypted", "folder"),
    ("jobs.add_many", "postgres"),
    ("queue.newest", "sqlite"),
    ("chats.recent", "folder"),
    ("memory.text", "folder"),
    ("memory.add_many", "folder"),
    ("langgraph.search", "folder"),
    ("cache.get", "nodes"),
    ("cache.set", "nodes"),
    ("transfer.import", "folder"),
)
"""Features, each with an engine. Other sections of the page have the lone calls and the jobs that run."""
LEGEND = """\
A ratio is our time over another: growth over that of the smaller size. Above 1, we are slower.
Requests are reads + writes. A floor does less than the feature. Peers run on one server, except etcd."""
_WIDTH = 200


def print_catalog(console: Console, cases: Iterable[tuple[Feature, Engine]]) -> None:
    """Print what would be timed."""
    table = _table("feature", "engine", "interface", "call", "its size", "peer")
    for feature, engine in cases:
        unit = feature.sizes.unit if feature.sizes else ""
        table.add_row(feature.name, engine, feature.interface, feature.what, unit, feature.peers[engine].name)
    _print(console, table)


def print_rows(console: Console, rows: Sequence[dict[str, Any]], commit: str | None) -> None:
    """Print the figures. `commit`: that of `--against`."""
    table = _table("feature", "engine")
    older = [f"{commit}: ms", "requests", "ratio"] if commit else []
    for heading in ("size", "ms", "requests", "growth", *older):
        table.add_column(heading, justify="right")
    table.add_column("peer")
    table.add_column("ms", justify="right")
    table.add_column("ratio", justify="right")
    for row in rows:
        size = "" if row["size"] is None else f"{row['size']:,}"
        growth = "" if row["growth"] is None else _ratio(row["growth"])
        cells = [row["feature"], row["engine"], size, short(row["ms"]), _requests(row), growth]
        if commit:
            cells += [short(row["against"]["ms"]), _requests(row["against"]), _ratio(row["against"]["ratio"])]
        table.add_row(*cells, row["peer"]["name"], short(row["peer"]["ms"]), _ratio(row["peer"]["ratio"]))
    _print(console, table)
    console.print(LEGEND, highlight=False, soft_wrap=True)


def _table(*headings: str) -> Table:
    return Table(*headings, box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True)


def _print(console: Console, table: Table) -> None:
    """Print a table whole, even if the terminal is narrower."""
    Console(file=console.file, width=_WIDTH).print(table)


def _requests(figures: dict[str, Any]) -> str:
    return f"{figures['reads']}+{figures['writes']}" if "reads" in figures else ""


def _ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 10 else short(ratio)
