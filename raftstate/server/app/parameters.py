"""Derives the parameters of a node's components from its settings. Pure functions, without disk, clock or
ports.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from raftstate._util.address import is_loopback, is_wildcard, join_address, split_address
from raftstate.config.settings import ClusterConfig, NodeSettings
from raftstate.server.machine.types import Member
from raftstate.server.node.environment import Timing
from raftstate.server.node.peers.messages import Announce


def timing_of(settings: NodeSettings) -> Timing:
    """Return the cluster's times."""
    return Timing(settings.cluster.heartbeat_ms, settings.cluster.election_timeout_ms)


def initial_members(cluster: ClusterConfig) -> list[Member]:
    """Return the members of a new cluster, in the form of its state."""
    return [
        Member(member.id, member.incarnation, member.name, member.peer_address, member.client_address)
        for member in cluster.members
    ]


def peer_addresses(
    settings: NodeSettings,
    members: Sequence[Member],
    announced: Mapping[int, Announce] = MappingProxyType({}),
) -> dict[int, tuple[str, ...]]:
    """Return the addresses at which a node connects to the others.

    Args:
        settings: the node's settings. An address given there for a member's name is the only one used for it.
        members: the members as applied by the node; empty: it is new, and uses the members in its settings.
        announced: the addresses that nodes have announced, by node id.

    Returns:
        For each other member, the host:ports to try in turn: the recorded one, then the announced one and the
        one in the settings, if they differ. The alternatives matter if nodes can't reach each other at the
        recorded addresses: without them, no leader could ever record new ones. Members that were added while
        this node was away have only an announced address.
    """
    configured = {member.id: member for member in settings.cluster.members}
    known = members or configured.values()
    recorded = {member.id for member in known}
    found: dict[int, tuple[str, ...]] = {}
    for member in known:
        if member.id == settings.node_id:
            continue
        mapped = settings.peer_addresses.get(member.name)
        listed = configured.get(member.id)
        others = [announced[member.id].peer_address] if member.id in announced else []
        if listed is not None and listed.name == member.name:
            others.append(listed.peer_address)
        found[member.id] = (
            (mapped,) if mapped is not None else tuple(dict.fromkeys((member.peer_address, *others)))
        )
    strangers = announced.keys() - recorded - {settings.node_id}
    return found | {id: (announced[id].peer_address,) for id in strangers}


def with_advertised_addresses(settings: NodeSettings, members: Sequence[Member]) -> NodeSettings:
    """Return the settings with `advertise` and `advertise_peer` filled in: the addresses that this node
    announces.

    Args:
        settings: the node's settings.
        members: the members recorded at the node's last run; empty: it is new.
    """
    own = next((member for member in members if member.id == settings.node_id), None)
    recorded_client, recorded_peer = (own.client_address, own.peer_address) if own else (None, None)
    client = _advertised_address(settings.advertise, settings.member.client_address, recorded_client)
    peer = _advertised_address(settings.advertise_peer, settings.member.peer_address, recorded_peer)
    return settings.model_copy(update={"advertise": client, "advertise_peer": peer})


def _advertised_address(advertised: str | None, configured: str, recorded: str | None) -> str:
    if advertised is not None and not is_wildcard(split_address(advertised)[0]):
        return advertised
    # An address at which the cluster has found this node is better than a loopback default.
    for address in (configured, recorded):
        if address is not None and _is_real(address):
            return address
    host, port = split_address(configured)
    # Connecting to 0.0.0.0 reaches one's own machine. A cluster on a single machine may be configured like
    # this.
    return join_address("127.0.0.1", port) if is_wildcard(host) else configured


def _is_real(address: str) -> bool:
    """Return whether an address may be reachable from other machines."""
    host = split_address(address)[0]
    return not is_loopback(host) and not is_wildcard(host)
