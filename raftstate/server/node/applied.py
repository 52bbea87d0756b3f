"""A read-only view of the applied state."""

from __future__ import annotations

import msgspec

from raftstate.server.machine.machine import Machine
from raftstate.server.machine.types import Birth, Member
from raftstate.server.machine.users import Users
from raftstate.server.raft.types import ConfState


class AppliedState(msgspec.Struct, frozen=True):
    """The machine's state between two transactions.

    Use this for everything that clients or peers get to see, which must be committed and consistent. While a
    thread applies entries, the machine itself can be in the middle of a transaction, and may even roll back.
    """

    revision: int
    compacted_revision: int
    digest: int
    machine_version: int
    lease_clock_ms: int
    sessions: int
    leases: int
    conf_state: ConfState
    members: tuple[Member, ...]
    last_member_id: int
    last_erase_index: int
    users: Users
    birth: Birth | None
    is_blank: bool
    """Whether this node is joining and has not received a state yet. It has no voters then, unlike any
    cluster.
    """

    @classmethod
    def of(cls, machine: Machine) -> AppliedState:
        """Return the state of a machine that nobody is modifying."""
        conf_state = machine.conf_state()
        return cls(
            machine.revision,
            machine.compacted_revision,
            machine.digest,
            machine.machine_version,
            machine.lease_clock_ms,
            machine.session_count,
            machine.lease_count,
            conf_state,
            tuple(machine.members),
            machine.last_member_id,
            machine.last_erase_index,
            machine.users,
            machine.birth,
            not conf_state.voters,
        )

    def member(self, id: int) -> Member | None:
        """Return a member's record; None: no such member."""
        return next((member for member in self.members if member.id == id), None)

    @property
    def needs_lease_clock(self) -> bool:
        """Whether there are leases or sessions, which depend on the lease clock."""
        return bool(self.sessions or self.leases)
