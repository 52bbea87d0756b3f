"""No lease ends before its time to live has passed since the holder sent the last acknowledged renewal. The
clocks of holder and leader may differ by the usual drift. Gray and Cheriton, "Leases", 1989.
"""

from __future__ import annotations

from chaos.invariants import Violation

SPARED_NS = 1_800_000_000
"""Two seconds by a clock that may run fast."""
OVERDUE_NS = 3_600_000_000
"""Four seconds by such a clock. A lease that is overdue for so long has used up its grace."""
OVERDUE_ALONE_NS = SPARED_NS
"""The only member of a cluster gives each lease its two seconds once, however often it restarts."""


class Leases:
    """Remembers how long each lease must last.

    Args:
        drift: how much faster a node's clock may run; 0.01 is one percent.
    """

    def __init__(self, drift: float) -> None:
        self._drift = drift
        self._until_ns: dict[int, int] = {}
        self._given_up: set[int] = set()
        self._spared: dict[int, tuple[int, int, int]] = {}
        self._ended: set[int] = set()

    def renewed(self, lease: int, sent_ns: int, ttl_ms: int) -> None:
        """A grant or renewal was acknowledged; it had been sent at `sent_ns`."""
        until_ns = sent_ns + int(ttl_ms * 1_000_000 / (1 + self._drift))
        self._until_ns[lease] = max(until_ns, self._until_ns.get(lease, 0))
        self._given_up.discard(lease)

    def given_up(self, lease: int) -> None:
        """The holder no longer relies on the lease."""
        self._given_up.add(lease)

    def spare(self, node: int, now_ns: int, last_index: int, paused_ns: int = 0) -> None:
        """A node becomes leader, or resumes after a pause of its process. Renewals may wait in its sockets,
        so it must read them before it ends a lease that still has grace. `last_index`: of its log.
        `paused_ns`: the length of the pause, which uses up no grace.
        """
        self._spared[node] = now_ns, last_index, paused_ns

    def ended(self, lease: int, now_ns: int, leader: int, index: int, *, is_alone: bool = False) -> None:
        """A node has applied the end of a lease. `leader`: the leader that appended that entry, at `index` or
        later. `is_alone`: it is the only member.

        Raises:
            Violation: the lease ended too early.
        """
        if lease in self._ended:
            return  # another node has applied it, too
        until_ns = self._until_ns.get(lease, now_ns)
        since_ns, last_index, paused_ns = self._spared.get(leader, (-SPARED_NS, 0, 0))
        grace_ns = OVERDUE_ALONE_NS if is_alone and not paused_ns else OVERDUE_NS
        has_grace = now_ns - paused_ns - until_ns < grace_ns
        if has_grace and index > last_index and now_ns - since_ns < SPARED_NS:
            raise Violation(
                "leases",
                f"leader {leader} ends lease {lease} {(now_ns - since_ns) / 1e6:.0f} ms after it became"
                " leader or resumed: too early to have read the renewals in its sockets",
            )
        if now_ns < until_ns and lease not in self._given_up:
            early_ms = (until_ns - now_ns) / 1e6
            raise Violation("leases", f"lease {lease} ended {early_ms:.1f} ms too early")
        self._ended.add(lease)
