"""Checks whether a cluster's nodes have room for more clients."""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.admin.doctor.finding import Finding, note, ok, warning
from raftstate.client import NodeStatus

MORE_FILES = "raise the hard limit of open files (ulimit -Hn, LimitNOFILE=), and restart the nodes one by one"
MORE_MEMORY = "raise the setting client_memory_bytes"
FILES_PART_MAX = 0.8
MEMORY_PART_MAX = 0.4
"""New streams are refused when idle ones hold half of the memory."""


def judge_clients(nodes: Sequence[NodeStatus]) -> Finding:
    """Evaluate the nodes that are nearest to their limits. All must report them."""
    crowded = [node for node in nodes if node.clients > FILES_PART_MAX * node.clients_max]
    shown = crowded or [max(nodes, key=lambda node: node.clients / node.clients_max)]
    counts = ", ".join(f"{node.name} has {node.clients:,} of {node.clients_max:,}" for node in shown)
    by_memory = max(nodes, key=lambda node: node.client_memory_used_bytes / node.client_memory_bytes)
    found = (
        f"{counts}; at {by_memory.name} they hold"
        f" {by_memory.client_memory_used_bytes >> 20:,} of {by_memory.client_memory_bytes >> 20:,} MiB"
    )
    refusals = [
        f"{node.client_memory_refusals:,} at {node.name}" for node in nodes if node.client_memory_refusals
    ]
    if refusals:
        found += f"; calls or batches refused for lack of memory since the start: {', '.join(refusals)}"
    if crowded:
        return warning("clients", found, MORE_FILES)
    if by_memory.client_memory_used_bytes > MEMORY_PART_MAX * by_memory.client_memory_bytes:
        return warning("clients", found, MORE_MEMORY)
    if refusals:
        return note("clients", found, f"if that goes on, make fewer large calls at once, or {MORE_MEMORY}")
    return ok("clients", found)
