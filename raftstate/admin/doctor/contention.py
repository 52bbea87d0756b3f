"""Judges the share of transactions whose compares fail."""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.admin.doctor.finding import Finding, note, ok, warning
from raftstate.client import NodeStatus

CHECK = "contention"
FAILURES_MIN = 100
"""Fewer failures in a minute cost nothing, whatever their share."""
WASTE_SHARE = 0.9
"""Of n busy processes that share a counter, up to n - 1 lose each round. So a lower share is only a note."""
_KEY_BYTES_SHOWN = 200

_REMEDY = (
    "count with store.counter, and change values with mapping.update or together, through one client for each"
    " process: its callers then take turns. Or spread the data over more keys"
)


def judge(nodes: Sequence[NodeStatus]) -> Finding:
    """Judge by one node, because each applies all transactions."""
    node = max(nodes, key=lambda each: (bool(each.contended_key), each.recent_txns))
    failed = node.recent_failed_txns
    found = f"the compares of {failed:,} of {node.recent_txns:,} recent transactions have failed"
    if failed < FAILURES_MIN or failed <= node.recent_txns / 2:
        return ok(CHECK, found)
    if node.contended_key:
        found += f", {node.contended_key_failures:,} of them on the key {_shown(node.contended_key)}"
    else:
        found += "; to see the key, ask as a user who may read it"
    if failed < WASTE_SHARE * node.recent_txns:
        return note(
            CHECK, found, f"that is normal if several busy processes share a counter. Otherwise {_REMEDY}"
        )
    return warning(CHECK, found, _REMEDY)


def _shown(key: bytes) -> str:
    """Return a key as Python would write it, so that no byte of it can act on a terminal."""
    start = key[:_KEY_BYTES_SHOWN]
    try:
        text = repr(start.decode())
    except UnicodeDecodeError:
        text = repr(start)
    return text if start == key else f"{text}..."
