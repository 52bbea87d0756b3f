"""While a majority can reach its disks and each other, the cluster serves, and it keeps its leader.

Raft paper, section 2: a cluster is available as long as a majority works, and a slow minority need not slow
it down. The limits are raftstate's own.
"""

from __future__ import annotations

from chaos.invariants import Violation

WAIT_S_MAX = 10.0
"""How long a client that knows all nodes may wait beside hung disks."""
SLOW_WRITES_MAX = 15
"""Slow disks add the time of this many writes: for an election, a new session, and the call itself."""
ELECTIONS_MAX = 8
"""Enough to find a healthy leader, however long the fault lasts."""


class Progress:
    """Judges one fault that leaves a working majority.

    Args:
        term: the highest term when the fault began.
        write_s: how long a write takes on the slowest disk that doesn't hang.
        elections_max: how many terms may begin.
    """

    def __init__(self, term: int, write_s: float = 0.0, elections_max: int = ELECTIONS_MAX) -> None:
        self._term, self._elections_max = term, elections_max
        self.write_s = write_s
        self.wait_s_max = WAIT_S_MAX + SLOW_WRITES_MAX * write_s
        self._since_ns: dict[str, int] = {}

    def asked(self, call: str, now_ns: int) -> None:
        """A client begins to wait. A retry continues its wait."""
        self._since_ns.setdefault(call, now_ns)

    def served(self, call: str) -> None:
        """The client has got what it asked for."""
        del self._since_ns[call]

    def check(self, now_ns: int, term: int) -> None:
        """The fault still lasts. `term`: the highest on any node.

        Raises:
            Violation: a client has waited too long, or there were too many elections.
        """
        for call, since_ns in self._since_ns.items():
            if now_ns - since_ns > self.wait_s_max * 1e9:
                raise Violation(
                    "progress",
                    f"{call} has waited for over {self.wait_s_max:.1f} s, although a majority works",
                )
        if term - self._term > self._elections_max:
            raise Violation(
                "progress",
                f"one fault has caused {term - self._term} elections; the limit is {self._elections_max}",
            )
