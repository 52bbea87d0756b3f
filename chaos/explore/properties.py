"""What must hold in every schedule: the safety properties of the Raft paper's figure 3, and fresh reads.

Nodes report facts, and a property compares two of them. No property knows how the core achieves it, so
nothing here may mention votes, messages or disks.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from chaos.invariants import Violation
from raftstate.server.raft.types import Entry


class Elected(msgspec.Struct, frozen=True):
    """A node has become leader with this log. The entries before `first_index` are in its snapshot."""

    node: int
    term: int
    first_index: int
    log: tuple[Entry, ...]


class Logged(msgspec.Struct, frozen=True):
    """A node's log has this entry after one of `previous_term`."""

    entry: Entry
    previous_term: int


class Committed(msgspec.Struct, frozen=True):
    """A node takes this entry for committed. If it is the leader that decided so, `term` is its term."""

    entry: Entry
    term: int | None = None


class Read(msgspec.Struct, frozen=True):
    """A read may be served at `index`. It began when the log was committed up to `committed`."""

    index: int
    committed: int


Fact = Elected | Logged | Committed | Read
History = frozenset[Fact]


def extend(history: History, facts: tuple[Fact, ...]) -> History:
    """Return the history with these facts.

    Raises:
        Violation: a fact violates a property.
    """
    for fact in facts:
        # A node that wins a term twice can append different entries with the same index and term.
        if fact in history and not isinstance(fact, Elected):
            continue
        violated = min(_violations(history, fact), default=None)  # a set's order differs between runs
        if violated:
            raise Violation(*violated)
        history |= {fact}
    return history


def commit_index(history: History) -> int:
    """Return the highest index that any node has taken for committed."""
    return max(fact.entry.index for fact in history if isinstance(fact, Committed))


def _violations(history: History, new: Fact) -> Iterator[tuple[str, str]]:
    if isinstance(new, Elected):
        for old in history:
            if isinstance(old, Elected) and old.term == new.term:
                yield "election_safety", f"n{new.node} wins term {new.term}, which n{old.node} has led"
            elif isinstance(old, Committed) and _lacks(new, old):
                yield _incomplete(new, old)
    elif isinstance(new, Committed):
        for old in history:
            if isinstance(old, Committed) and old.entry.index == new.entry.index and old.entry != new.entry:
                yield "state_machine_safety", f"{_name(old.entry)} and {_name(new.entry)} are both committed"
            elif isinstance(old, Elected) and _lacks(old, new):
                yield _incomplete(old, new)
    elif isinstance(new, Logged):
        for old in history:
            if (
                isinstance(old, Logged)
                and old.entry.index == new.entry.index
                and old.entry.term == new.entry.term
            ):
                yield "log_matching", f"two logs have {_name(new.entry)}, but differ up to there"
    elif new.index < new.committed:
        yield "read_index", f"a read gets index {new.index}, but {new.committed} was committed before it"


def _lacks(leader: Elected, commit: Committed) -> bool:
    is_earlier = commit.term is not None and commit.term < leader.term
    return is_earlier and commit.entry.index >= leader.first_index and commit.entry not in leader.log


def _incomplete(leader: Elected, commit: Committed) -> tuple[str, str]:
    detail = f"n{leader.node} leads term {leader.term} without the committed {_name(commit.entry)}"
    return "leader_completeness", detail


def _name(entry: Entry) -> str:
    return f"entry {entry.index} of term {entry.term}"
