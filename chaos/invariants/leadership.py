"""A leader that can't lead gives up its leadership.

Ongaro, "Consensus: Bridging Theory and Practice" (2014), section 6.2: a leader steps down if an election
timeout passes without a round of heartbeats to a majority (CheckQuorum); section 3.10: a transfer that does
not finish within an election timeout is aborted. And raftstate's own rule: a leader with a hanging log write
hands over or steps down, if the nodes with fast disks are a quorum without it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from chaos.invariants import Violation

UNHEARD_NS_MAX = 2_000_000_000
"""A leader checks after up to two election timeouts. The rest allows for slow clocks and stalls."""
TRANSFER_NS_MAX = 2_000_000_000
HUNG_NS_MAX = 3_000_000_000
DISTRUSTED_NS_MAX = 3_000_000_000
"""Time for several attempts to hand over, since a target may be unreachable. Each takes up to an election
timeout."""


class Leadership:
    """Checks leaders repeatedly. Times are those of the simulated world, in ns."""

    def __init__(self) -> None:
        self._distrusted: dict[int, int] = {}
        self._transfers: dict[int, tuple[tuple[int, int], int]] = {}

    def resumed(self, node: int) -> None:
        """A node becomes leader, or its process resumes after a pause that it did not notice."""
        self._transfers.pop(node, None)
        self._distrusted.pop(node, None)

    def leads(
        self,
        node: int,
        now_ns: int,
        since_ns: int,
        heard_ns: Mapping[int, int],
        voters: Sequence[Collection[int]],
    ) -> None:
        """A node leads.

        Args:
            node: the leader.
            now_ns: the current time.
            since_ns: when it became leader, or when its process resumed after a pause.
            heard_ns: node -> when its last message arrived.
            voters: the voters of its configuration; with joint consensus, of both.

        Raises:
            Violation: it has not heard from a quorum for too long.
        """
        for majority in voters:
            heard = [
                other
                for other in majority
                if other == node or now_ns - max(heard_ns.get(other, 0), since_ns) < UNHEARD_NS_MAX
            ]
            if majority and len(heard) <= len(majority) // 2:
                raise Violation(
                    "leadership",
                    f"node {node} leads, but has only heard from {heard} of {sorted(majority)} within "
                    f"{UNHEARD_NS_MAX / 1e9:.0f} s",
                )

    def hands_over(self, node: int, now_ns: int, term: int, target: int) -> None:
        """A leader is transferring leadership to `target`; 0: it is not.

        Raises:
            Violation: the same transfer has taken too long.
        """
        if not target:
            self._transfers.pop(node, None)
            return
        known, since_ns = self._transfers.get(node, ((0, 0), 0))
        if known != (term, target):
            self._transfers[node] = (term, target), now_ns
        elif now_ns - since_ns > TRANSFER_NS_MAX:
            raise Violation(
                "leadership",
                f"node {node} has been transferring leadership of term {term} to {target} for "
                f"{(now_ns - since_ns) / 1e9:.1f} s, and accepts no writes meanwhile",
            )

    def shows(self, node: int, now_ns: int, *, distrusted: bool) -> None:
        """A leader checks its own state. `distrusted`: the state is damaged, or its digest differs from the
        majority's.

        Raises:
            Violation: it has led with such a state for too long, and can't answer reads.
        """
        if not distrusted:
            self._distrusted.pop(node, None)
        elif now_ns - self._distrusted.setdefault(node, now_ns) > DISTRUSTED_NS_MAX:
            raise Violation(
                "leadership",
                f"node {node} leads with a state that it does not trust, for over "
                f"{DISTRUSTED_NS_MAX / 1e9:.0f} s",
            )

    def writes(self, node: int, pending_ns: int) -> None:
        """A leader's oldest log write has taken this long so far, while the others could do without it.

        Raises:
            Violation: it still leads.
        """
        if pending_ns > HUNG_NS_MAX:
            raise Violation(
                "leadership",
                f"node {node} leads, but its log write has taken {pending_ns / 1e9:.1f} s",
            )
