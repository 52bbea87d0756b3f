"""Makes a change of the voters outlast every crash. This page has the whole argument.

**The problem.** A node uses a change once it knows that the change is committed. It may not have heard that
yet, and a crash may make it forget, because a commit index alone is not synced. It then counts the old
voters. If one of them has left for good, it may wait for that vote for ever.

**The rules.**

1. A leader that has applied a change of the voters appends an empty entry, the *barrier*. It answers the
   change, and begins the next one, only when the barrier is committed.
2. Only learners are removed, so a voter is demoted first (`change_rules`). A learner keeps running, and it
   votes when it is asked.
3. Vote requests and refusals name the sender's last committed entry. A node without a leader learns from that
   which changes in its log are committed (`raft.election.learn_commit`).

**Safety.** A node still uses only committed changes, and a leader proposes one at a time. Each entry is sent
and stored with a commit index. So a node that has a change in its log knows that the one before is committed,
and a candidate is at most one change behind its own log. The quorums of two successive configurations
overlap, which is all that Raft needs. Rules 1 and 2 only add ordinary entries. Rule 3 commits an entry only
if its index and term match, so both logs are equal up to there. The node also enters the sender's term, so
every leader that it can still follow has that entry.

**After the answer, any majority of the new voters elects a leader.** One of them has the barrier, so the one
with the most up-to-date log has it. That node has stored a commit index that covers the change. So it asks
only the new voters, and none of them has a reason to refuse. A removed node halts only after that point,
because its removal follows the barrier of its demotion. A node may forget the removal itself, but that alters
no quorum, and the next leader commits it again.

**Before the answer, nodes elect a leader if they are a majority of both the old and the new voters.** If none
of them knows that the change is committed, the old voters elect as usual. Otherwise take the new voter with
the most up-to-date log among them. It has every committed entry, because quorums overlap. If it doesn't know
of the commit, then either an old voter wins, or a node that knows asks for its vote or refuses one. By rule 3
it then knows, and the new voters elect it. A replaced node counts as down here: its data are given up. A
joint change is two such steps.
"""

from __future__ import annotations

from raftstate.server.node.consensus.driver import Driver
from raftstate.server.raft.roles import Role


def append_empty_entry(driver: Driver) -> int | None:
    """As the leader, append an entry without commands. Return its index; None: the log takes none now."""
    driver.schedule_turn()
    return driver.proposals.propose_own([])


class Barrier:
    """A leader's barrier for the last change of the voters.

    A node that applied the change before it led needs none: the first entry of its term is one.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._raft = driver.raw.raft
        self._term = 0
        """The term in which this node applied the change."""
        self._index: int | None = None

    @property
    def is_pending(self) -> bool:
        """Whether this node leads, and a quorum could still forget the last change."""
        if self._raft.state is not Role.LEADER or self._raft.term != self._term:
            return False
        return self._index is None or self._index > self._driver.applied_index

    def voters_changed(self) -> None:
        """Begin a new barrier, because a change of the voters was applied."""
        self._term = self._raft.term
        self._index = None
        self.append_if_due()

    def append_if_due(self) -> None:
        """Append the barrier if it is missing. A leader drops proposals while it tries to hand over."""
        if self.is_pending and self._index is None:
            self._index = append_empty_entry(self._driver)
