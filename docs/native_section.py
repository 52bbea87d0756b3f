"""Turns the results of `python -m bench native` into a section of evidence/performance.md."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from text_blocks import prose, table

sys.path.append(str(Path(__file__).resolve().parents[1]))  # bench is not installed

from bench.native import tables

METHOD = """
One Go program makes these calls with etcd's client, and spreads them over all three nodes (`native`). Unless
a call is alone, {callers} callers each make one call after another, for {seconds:g} s. There are 1,000 keys
with values of 256 bytes, and gets are linearizable. The part needs Debian's `golang-go` and
`golang-etcd-server-dev`. It also measures etcd 3.5 if a program `etcd-3.5` is on the PATH.
"""
NOTES = """
The *empty handler* is raftstate's gRPC port in three processes that only send a fixed answer. No node on this
port can be faster. Through etcd's API, each renewal opens a stream of its own (`KeepAliveOnce`). raftstate
writes a renewal to its log, while etcd's leader notes it only in memory. The load suits batching: all callers
share one client and one lease, no call has a deadline, and each compare succeeds. Python clients probe the
lag.
"""
HARDER_LOADS = f"""
The cases with {tables.MANY_CALLERS} callers, and those with TLS and a user, suit batching less. Each call
has a deadline, and each caller renews a lease of its own. The {tables.MANY_CALLERS} callers are spread over
{tables.MANY_CLIENTS} clients, and each client has a connection to each node. TLS also covers the
connections between the nodes. The user has a role for one prefix, and logs in only once.
"""


def native(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about single calls from Go."""
    yield prose(METHOD.format(**figures))
    yield prose(NOTES)
    if any(tables.CASES[name].load != "shared" for name in figures["cases"]):
        yield prose(HARDER_LOADS)
    headings, rows = tables.headings(figures), []
    for title, lines in tables.sections(figures):
        rows += [[f"**{title}**", *[""] * (len(headings) - 1)], *lines]
    yield table(headings, rows)
