"""The roles of a node, and the allowed changes between them.

May live here: the roles and the table of their changes. A role changes in `Raft.become_*` only, and each
asks `check_change` first:

                  timeout (pre-vote)                   pre-votes of a quorum
      FOLLOWER ---------------------> PRE_CANDIDATE -------------------------+
       ^  ^  |                             |   ^                             v
       |  |  +---- timeout, told to -------|---|------------------------> CANDIDATE
       |  +------- refused, or a leader ---+   +---- timeout (pre-vote) ----+  |
       |                                                                    |  | votes of a quorum
       +---------- higher term, refused, a leader, no quorum ---------------+  v
       +-------------------------------------------------------------------- LEADER

A follower may become a follower again (new term or other leader), and a candidate may stand again. A leader
can only become a follower. A candidate that has timed out returns to its election if late votes win it.
"""

from __future__ import annotations

from enum import IntEnum

from raftstate.errors import InvariantError


class Role(IntEnum):
    """The role of a node in its current term."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


ROLE_CHANGES: dict[Role, frozenset[Role]] = {
    Role.FOLLOWER: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE}),
    Role.PRE_CANDIDATE: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE}),
    Role.CANDIDATE: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER}),
    Role.LEADER: frozenset({Role.FOLLOWER}),
}
"""The roles that each role may change to."""


def check_change(node_id: int, term: int, old: Role, new: Role) -> None:
    """Raise `InvariantError` unless `old` may become `new`."""
    if new not in ROLE_CHANGES[old]:
        raise InvariantError(f"node {node_id}, term {term}: a {old.name} can't become a {new.name}")
