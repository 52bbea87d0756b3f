"""Checks whether a cluster's nodes have room for more clients."""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.admin.doctor.finding import Finding, ok, warning
from raftstate.client import NodeStatus

FILES_PART_MAX = 0.8
MEMORY_PART_MAX = 0.4
"""New streams are refused when idle ones hold half of the memory."""


def judge_clients(nodes: Sequence[NodeStatus]) -> Finding:
    """Evaluate the nodes that are nearest to their limits. All must report them."""
    by_files = max(nodes, key=lambda node: node.clients / node.clients_max)
    by_memory = max(nodes, key=lambda node: node.client_memory_used_bytes / node.client_memory_bytes)
    found = (
        f"{by_files.name} has {by_files.clients:,} of {by_files.clients_max:,}; at {by_memory.name} they hold"
        f" {by_memory.client_memory_used_bytes >> 20:,} of {by_memory.client_memory_bytes >> 20:,} MiB"
    )
    if by_files.clients > FILES_PART_MAX * by_files.clients_max:
        advice = "raise the limit of open files (ulimit -n, LimitNOFILE=), and restart the nodes one by one"
        return warning("clients", found, advice)
    if by_memory.client_memory_used_bytes > MEMORY_PART_MAX * by_memory.client_memory_bytes:
        return warning("clients", found, "raise the setting client_memory_bytes")
    return ok("clients", found)
