"""The output of a node: what to send, write and apply.

May live here: `Ready`, and the report about a write. These are the rules for handling a `Ready`:

1. Send `messages` at once.
2. If it `has_write`: write `hard_state`, `snapshot` and `entries` in one piece, after all earlier writes. The
   core goes on meanwhile. When the write is durable, deliver `after_write`. Then call `RawNode.written`.
3. Apply `committed_entries`, after all earlier ones. Then call `RawNode.applied`.
"""

from __future__ import annotations

import msgspec

from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, Entry, HardState, Message, ReadState, Snapshot


class SoftState(msgspec.Struct, frozen=True):
    """The part of the state that is not stored."""

    lead: int = NONE
    role: Role = Role.FOLLOWER


class WriteReport(msgspec.Struct, frozen=True):
    """Tells a node that everything it has handed out so far is durable.

    It names the last unstable entry, not those of its `Ready`, and the term in which the write began. A
    report from an earlier term is ignored: a later write that is still in progress may replace the reported
    entries, and may itself be replaced by entries with the same index and term (the ABA race). Every change
    of term is a write too, and its report covers the entries that still exist. So no entry stays unstable for
    ever.
    """

    term: int
    index: int = 0
    """0: there was no unstable entry."""
    log_term: int = 0
    snapshot: Snapshot | None = None


class Ready(msgspec.Struct):
    """The work that one node hands out. The receiver must not modify it."""

    soft_state: SoftState | None = None
    """The leader and the role, if either changed."""
    hard_state: HardState | None = None
    """Term, vote and commit index, if any of them changed: one value, to be written in one piece with
    `entries`."""
    read_states: list[ReadState] = []
    """Read-index requests that were answered."""
    entries: list[Entry] = []
    """Entries to write. They replace everything in the log from the first one's index on."""
    snapshot: Snapshot | None = None
    """A snapshot to install in place of the whole log."""
    committed_entries: list[Entry] = []
    """Entries to apply, in order."""
    messages: list[Message] = []
    """Messages to send at once."""
    after_write: list[Message] = []
    """Votes and acknowledgements, to peers or to this node itself."""
    has_write: bool = False
    """Whether there is anything to write, or anything that must wait for earlier writes."""
    report: WriteReport | None = None
    """For `RawNode.written`; None: the core needs none."""
