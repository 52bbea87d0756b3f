"""Finds out which cluster a URL belongs to, before anything is read or written.

A node started without its disk may have become a new cluster of one, at a member's address. So one answer is
enough only if it names a leader, and all of the URL's addresses as members. Otherwise a new client asks them
all at once. It trusts the answers if they all come from one cluster, and if the nodes that answered and the
members that they name cover a majority of the URL's addresses.

Then the other addresses get a moment to object (`MOMENT_S`). A dead host costs no more than that. If only the
process is down, the connection is refused at once.

Without a majority, the client waits for all addresses. Then it trusts a cluster of several members, because a
lost disk can't create one, and its nodes may not know the URL's addresses or may have moved away from most of
them. It trusts a cluster of one only after asking the others again for a while (`CONFIRM_S`).
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Set

from raftstate.client.connection.url import URL_DEFAULT, endpoints_of
from raftstate.errors import WrongClusterError
from raftstate.pb.v1 import cluster_pb2

MOMENT_S = 0.1
"""A running node has answered by then, unless it is distant or busy."""
CONFIRM_S = 2.0
"""A restarting node has answered by then, and calls still have some of their timeout left (5 s by
default).
"""

Ask = Callable[[str], Awaitable[cluster_pb2.StatusResponse | None]]
"""Returns a node's status; None: there was none."""


class Discovery:
    """The addresses in a URL, until their cluster is known.

    `foreign`: addresses that belong to another cluster than the one named by the user.
    """

    def __init__(self, endpoints: tuple[str, ...], foreign: Set[str] = frozenset()) -> None:
        self._endpoints = endpoints
        self._foreign = foreign
        # The user did not choose the default addresses, so those without a node don't count as missing.
        self._confirm_s = 0.0 if endpoints == endpoints_of(URL_DEFAULT) else CONFIRM_S
        self._lone_since = -math.inf
        self._lone_last_seen_at = -math.inf

    async def ask(
        self, ask: Ask, earlier: Mapping[str, cluster_pb2.StatusResponse | None]
    ) -> tuple[dict[str, cluster_pb2.StatusResponse], bool]:
        """Ask the addresses that are not in `earlier`, if necessary. Return the answers by address, and
        whether they can be trusted.

        Raises `WrongClusterError` if they come from several clusters. If these have the same id, a node has
        begun alone by mistake: then only the answers of the one with most addresses are returned.
        """
        began = asyncio.get_running_loop().time()
        replies = {address: reply for address, reply in earlier.items() if reply is not None}
        unasked = () if any(map(self._names_all, replies.values())) else self._endpoints
        pending = {asyncio.ensure_future(ask(each)): each for each in unasked if each not in earlier}
        try:
            while pending:
                moment_s = MOMENT_S if self._is_majority(replies) else None
                done, _ = await asyncio.wait(pending, timeout=moment_s, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                for task in done:
                    address = pending.pop(task)
                    reply = task.result()
                    if reply is not None:
                        replies[address] = reply
        finally:
            for task in pending:
                task.cancel()
        check_one_cluster({address: reply.header.cluster_id for address, reply in replies.items()})
        replies = self._keep_main_cluster(replies)
        has_several = any(len(reply.members) > 1 for reply in replies.values())
        return replies, has_several or self._is_majority(replies) or self._has_waited_enough(replies, began)

    def _names_all(self, reply: cluster_pb2.StatusResponse) -> bool:
        """A node without a leader may be left over from an earlier cluster at the same addresses."""
        addresses = {member.client_address for member in reply.members}
        return bool(reply.leader_id) and addresses.issuperset(self._endpoints)

    def _keep_main_cluster(
        self, replies: dict[str, cluster_pb2.StatusResponse]
    ) -> dict[str, cluster_pb2.StatusResponse]:
        """Drop the answers of nodes that have the same cluster id but another founding id. Raises
        `WrongClusterError` if no founding id has a majority.
        """
        births = {reply.header.birth for reply in replies.values()}
        if len(births) < 2:
            return replies
        # Nodes without a founding id are new, or behind. They belong to whichever cluster has most addresses
        # without them, or have most themselves.
        for birth in sorted(births, reverse=True):
            same_birth = {each: reply for each, reply in replies.items() if reply.header.birth == birth}
            if self._is_majority(same_birth):
                return {each: reply for each, reply in replies.items() if reply.header.birth in (0, birth)}
        if len(births - {0}) == 1:
            return replies
        raise WrongClusterError(
            f"the nodes at {', '.join(sorted(replies))} have the same cluster id, and belong to {len(births)}"
            " clusters: one of them has lost its data and begun anew. Nothing was read or written. The nodes'"
            " logs say which one to replace"
        )

    def _is_majority(self, replies: Mapping[str, cluster_pb2.StatusResponse]) -> bool:
        """Whether most of the addresses have answered, or belong to members named in the answers."""
        known = {member.client_address for reply in replies.values() for member in reply.members}
        wanted = set(self._endpoints) - self._foreign
        return 2 * len(known.union(replies) & wanted) > len(wanted)

    def _has_waited_enough(self, replies: Mapping[str, cluster_pb2.StatusResponse], began: float) -> bool:
        """Whether a lone node has been the only answer for long enough. `began`: this round's start."""
        if not replies:
            return False
        if began - self._lone_last_seen_at > CONFIRM_S:  # nobody has asked the others meanwhile
            self._lone_since = began
        self._lone_last_seen_at = asyncio.get_running_loop().time()
        return self._lone_last_seen_at - self._lone_since >= self._confirm_s


def check_one_cluster(clusters: Mapping[str, int]) -> None:
    """Check that the nodes at these addresses belong to one cluster. Raises `WrongClusterError`."""
    addresses = defaultdict(list)
    for address, cluster_id in sorted(clusters.items()):
        addresses[cluster_id].append(address)
    if len(addresses) < 2:
        return
    listing = "; ".join(f"{', '.join(nodes)}: cluster {id:016x}" for id, nodes in addresses.items())
    raise WrongClusterError(
        f"the addresses lead to {len(addresses)} clusters ({listing}); nothing was read or written; check the"
        " addresses, and that no node was started without its disk, as a new cluster; to go on with one of"
        " them, name it: ?cluster=ID in the URL"
    )
