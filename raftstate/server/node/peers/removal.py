"""Decides whether a node without a state believes its peers that it was removed or replaced.

Nodes with a state know more: see `members.cluster_identity`.
"""

from __future__ import annotations

from collections.abc import Collection

from raftstate.server.machine.types import Birth


def is_removal_certain(
    own_birth: Birth | None, peer_birth: Birth | None, reported_by: Collection[int], others: Collection[int]
) -> bool:
    """Return whether it is certain that a node without a state was removed or replaced.

    Args:
        own_birth: the founding id of its cluster, as noted at its last run.
        peer_birth: the founding id of the cluster of the peer that reports the removal now.
        reported_by: all peers that have reported it.
        others: the other members, as far as the node knows them.
    """
    if own_birth is not None and peer_birth is not None:
        return own_birth.number == peer_birth.number
    # One peer may have begun alone by mistake, but not most of them.
    return 2 * len(reported_by) > len(others)
