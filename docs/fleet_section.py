"""Turns the results of `python -m bench fleet` into a section of evidence/performance.md."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from text_blocks import prose, table

sys.path.append(str(Path(__file__).resolve().parents[1]))  # bench is not installed

from bench.fleet import tables

PROGRAMS = """
Each program is a client with default settings and connections of its own (`fleet --parts all`). Two processes
run them all. A *service* registers a key with a TTL of 10 s, watches the settings, and makes a put or a get
about once a minute. Every twentieth also holds a lock. On etcd, a program has one gRPC connection, with
streams for its renewals and its watches.
"""
FIGURES = """
All figures are costs, so a ratio below 1 favours raftstate. CPU time and memory are those of the three nodes
together. Unless they start at once, programs start over at least 1 s (`files`), 3.3 s (`small`, `fleet`) or
20 s (`hold`). The signals go to the leader, and their times count from its exit. Renewals are 3.3 s apart.
`unit` shows the CPU time that watches and mirrors add, so noise can make it negative. An incomplete time may
be the moment at which the benchmark stopped waiting. If a run broke off before a figure, its cell is empty.
"""


def fleet(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about a fleet."""
    yield prose(PROGRAMS)
    yield prose(FIGURES)
    headings, rows = tables.headings(figures), []
    for title, lines in tables.sections(figures):
        rows += [[f"**{title}**", *[""] * (len(headings) - 1)], *lines]
    yield table(headings, rows)
    caveats = [f"- {caveat}" for caveat in tables.caveats(figures)]
    if caveats:
        yield "\n".join(caveats)
