"""Turns the results of `python -m bench native` into a section of evidence/performance.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from bench.native import tables
from bench.systems import OURS
from tools.docs.figures import compared
from tools.docs.text_blocks import prose, table

METHOD = """
One Go program makes these calls with etcd's client, and spreads them over all three nodes (`native`). A
figure is the median of {runs} runs. Unless a call is alone, {callers} callers each make one call after
another. They share one client and one lease, and set no deadline, which suits batching. With
{many} callers on {clients} clients, and with TLS and a user, each caller has deadlines and its own lease.
Gets are linearizable, and each compare succeeds.
"""
NOTES = """
CPU time is that of the nodes for one call. "Own contract" makes the same calls by our gRPC contract instead
of etcd's API. raftstate writes a lease's renewal to its log, while etcd's leader notes it only in memory. The
part needs Debian's `golang-go` and `golang-etcd-server-dev`. It also measures etcd 3.5 if a program
`etcd-3.5` is on the PATH.
"""


def native(figures: dict[str, Any]) -> Iterator[str]:
    """Yield the blocks about single calls from Go."""
    systems = figures["systems"]
    peers = [name for name in systems if name.startswith("etcd")]
    rows = []
    for name, ours in systems[OURS].items():
        case = tables.CASES[name]
        etcd = systems["etcd"][name]
        figure, *ratios = compared(ours, case.figure, *(systems[peer][name] for peer in peers))
        _, cpu = compared(ours, "cpu_us_per_op", etcd) if "cpu_us_per_op" in ours else ("", "")
        _, own = compared(systems[tables.OWN][name], case.figure, etcd)
        rows.append((case.title, figure + (" ms" if case.is_lone else "/s"), *ratios, cpu, own))
    over = [f"over {peer}" for peer in peers]
    yield prose(METHOD.format(many=tables.MANY_CALLERS, clients=tables.MANY_CLIENTS, **figures))
    yield table(("", "raftstate", *over, "CPU over etcd", "own contract over etcd"), rows)
    yield prose(NOTES)
