"""Decides whether a node without a state believes its peers that it was removed or replaced.

Nodes with a state know more: see `members.cluster_identity`.
"""

from __future__ import annotations

from collections.abc import Collection

from raftstate.server.machine.types import Birth


def is_over(own: Birth | None, told: Birth | None, told_by: Collection[int], others: Collection[int]) -> bool:
    """Return whether it is certain that a node without a state was removed or replaced.

    Args:
        own: the birth of its cluster, as noted at its last run.
        told: that of the peer that says so now.
        told_by: all peers that have said so.
        others: the other members, as far as the node knows them.
    """
    if own is not None and told is not None:
        return own.number == told.number
    # One peer may have begun alone by mistake, but not most of them.
    return 2 * len(told_by) > len(others)
