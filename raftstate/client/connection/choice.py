"""Chooses the nodes of one client. It has no I/O and no clock: `leader` tells it what the nodes say.

A client uses at most two nodes. Its home serves its watches, and the reads that need no leader. Its "node"
gets its writes and linearizable reads.

Every node forwards those to the leader. So a *light* client uses its home for everything, also through
elections, and the end of a node moves only that node's clients. A *busy* client saves time at the leader, so
it follows the leader. A client is busy while its program makes more than a few calls, or any call if the
nodes are far apart. So is one with a call whose timeout leaves no time to get past a bad follower. Renewals
in the background don't count.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum, auto

BUSY_CALLS = 10
"""This many calls within `BUSY_S` make a client busy. A service needs fewer to register and to lock."""
BUSY_S = 20.0
"""The time within which those calls are counted."""


class State(Enum):
    """Where a client's writes go."""

    SEARCHING = auto()
    AT_FOLLOWER = auto()
    SETTLED = auto()
    """At a follower, although the client has looked for the leader."""
    AT_LEADER = auto()


class News(Enum):
    """What a client learns about a node."""

    LEADS = auto()
    FORWARDS = auto()
    """It hears a leader."""
    NEW_TERM = auto()
    """It is the first to tell of a later term."""
    REFUSES = auto()
    """It has refused a call for lack of a leader. That is usual at an election."""
    FAILS = auto()
    """It is down, silent or behind, has sent the client away, or refuses again and again."""


SEARCHING = State.SEARCHING
AT_FOLLOWER = State.AT_FOLLOWER
SETTLED = State.SETTLED
AT_LEADER = State.AT_LEADER
OWN = True
"""The news is about the client's node."""
OTHER = False
"""The news is about another node."""

MOVES: dict[tuple[State, bool, News], tuple[State | None, State | None]] = {
    # state, whose news, news: the next state of a light client, and of a busy one. None: it stays.
    (SEARCHING, OTHER, News.LEADS): (AT_LEADER, AT_LEADER),
    (SEARCHING, OTHER, News.FORWARDS): (AT_FOLLOWER, None),
    (AT_FOLLOWER, OWN, News.LEADS): (AT_LEADER, AT_LEADER),
    (AT_FOLLOWER, OWN, News.NEW_TERM): (None, SEARCHING),
    (AT_FOLLOWER, OWN, News.REFUSES): (SEARCHING, SEARCHING),
    (AT_FOLLOWER, OWN, News.FAILS): (SEARCHING, SEARCHING),
    (AT_FOLLOWER, OTHER, News.LEADS): (None, AT_LEADER),
    (AT_FOLLOWER, OTHER, News.NEW_TERM): (None, SEARCHING),
    (SETTLED, OWN, News.LEADS): (AT_LEADER, AT_LEADER),
    (SETTLED, OWN, News.NEW_TERM): (AT_FOLLOWER, SEARCHING),
    (SETTLED, OWN, News.REFUSES): (SEARCHING, SEARCHING),
    (SETTLED, OWN, News.FAILS): (SEARCHING, SEARCHING),
    (SETTLED, OTHER, News.LEADS): (None, AT_LEADER),
    (SETTLED, OTHER, News.NEW_TERM): (SEARCHING, SEARCHING),
    (AT_LEADER, OWN, News.NEW_TERM): (AT_FOLLOWER, SEARCHING),
    (AT_LEADER, OWN, News.REFUSES): (SEARCHING, SEARCHING),
    (AT_LEADER, OWN, News.FAILS): (SEARCHING, SEARCHING),
    (AT_LEADER, OTHER, News.LEADS): (AT_LEADER, AT_LEADER),
    (AT_LEADER, OTHER, News.NEW_TERM): (SEARCHING, SEARCHING),  # its own may not know that it is deposed
}
"""Any other news changes nothing. A move to a state with a node takes the node that the news is about."""


class Choice:
    """The nodes of one client. Times are in seconds, of any monotonic clock.

    Args:
        addresses: the user's.
        draw: returns a random rank for an address. Nodes are tried in the order of their ranks.
        can_forward: whether any node passes calls on. Otherwise the client is always busy.
    """

    def __init__(self, addresses: Iterable[str], draw: Callable[[str], float], *, can_forward: bool) -> None:
        self._draw = draw
        self._ranks = dict[str, float]()
        self._calls_at = deque([-math.inf] * BUSY_CALLS, maxlen=BUSY_CALLS)
        self._needs_leader_until = -math.inf if can_forward else math.inf
        self.home = min(addresses, key=self._rank)
        self.node: str | None = None
        self.state = SEARCHING
        self.is_far = False
        """Whether a call that is forwarded takes much longer."""

    def is_busy(self, now: float) -> bool:
        """Return whether the client wants the leader."""
        return now < self._calls_at[-1 if self.is_far else 0] + BUSY_S or now < self._needs_leader_until

    def note_call(self, now: float) -> bool:
        """Count a write or a linearizable read. Return whether to look for the leader meanwhile."""
        self._calls_at.append(now)
        return self.state is AT_FOLLOWER and self.is_busy(now)

    def need_leader(self, now: float) -> None:
        """Make the client busy, and leave a follower at once."""
        self._needs_leader_until = max(self._needs_leader_until, now + BUSY_S)
        if self.state is AT_FOLLOWER:
            self.move(SEARCHING)

    def hear(self, address: str, news: News, now: float) -> None:
        """Move, if the table says so."""
        moves = MOVES.get((self.state, address == self.node, news))
        if moves is not None and (state := moves[self.is_busy(now)]) is not None:
            self.move(state, address)

    def move(self, state: State, address: str | None = None) -> None:
        """Go to a state, and use this node unless that state has none."""
        if self.node is None and state is not SEARCHING:
            self._ranks.clear()  # otherwise the clients that have come from one node would leave together
        self.state = state
        self.node = None if state is SEARCHING else address

    def leave_home(self, usable: Iterable[str], now: float) -> None:
        """Take another home. A light client takes its node, so that it needs one connection."""
        if self.node not in (None, self.home) and not self.is_busy(now):
            self.home = self.node
        else:
            self.home = next(iter(self.after(self.home, usable)), self.home)

    def after(self, first: str, addresses: Iterable[str]) -> list[str]:
        """Return the other addresses, in the order in which this client tries them after the first."""
        ring = sorted(dict.fromkeys((first, *addresses)), key=self._rank)
        at = ring.index(first)
        return [*ring[at + 1 :], *ring[:at]]

    def _rank(self, address: str) -> float:
        if address not in self._ranks:
            self._ranks[address] = self._draw(address)
        return self._ranks[address]
