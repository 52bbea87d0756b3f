"""A term has at most one leader. Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(the Raft paper), figure 3.
"""

from __future__ import annotations

from chaos.invariants import Violation


class ElectionSafety:
    """Remembers who led each term."""

    def __init__(self) -> None:
        self._leaders: dict[int, int] = {}

    def leads(self, node: int, term: int) -> None:
        """A node has won a term.

        Raises:
            Violation: the term was won before. A node that wins it again may have forgotten its entries.
        """
        if self._leaders.get(term) == node:
            raise Violation("election_safety", f"node {node} has won term {term} twice")
        known = self._leaders.setdefault(term, node)
        if known != node:
            raise Violation("election_safety", f"nodes {known} and {node} both lead term {term}")
