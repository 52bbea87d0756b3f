"""The invariants: one module for each, with its source.

    election_safety        a term has at most one leader
    log_matching           logs that share an entry's index and term are identical up to that entry
    leader_completeness    a leader's log has all entries committed in earlier terms
    state_machine_safety   no two nodes apply different entries at an index, or reach different digests
    commit_monotonic       a node's commit index never decreases while the node runs
    commit_quorum          committed entries are on the disks of a quorum, and stay in the logs that have them
    durable_promises       votes and acknowledged entries are on disk before other nodes hear of them
    appends                a follower only commits and acknowledges what an append has verified, and a leader
                           soon finds out where a follower's log differs
    campaigns              a candidate follows no leader, and a node with an old term learns the new one
    leader_stickiness      a node that hears a leader votes for nobody else
    leadership             a leader that can't lead gives up its leadership
    configuration_safety   each index has one configuration, and consecutive ones can't decide separately
    configuration_in_use   each node uses the configuration that its state has applied
    membership_changes     when a leader may start to change the membership
    snapshot_gap           a node that gets a snapshot can continue from the log
    read_index             a read includes everything that was committed when it began
    forwards               a write is forwarded to the leader only once
    serials                a session's serial runs only once, and never after it was given up
    exactly_once           an acknowledged write happens once, a refused one never, others at most once
    atomicity              all changes of a transaction have the same revision, or none happens
    linearizability        one order of all operations explains what clients saw
    views                  a read of several keys shows the store at one revision, which is fresh enough
    session_reads          a client never reads older data than it has read or written before
    watches                a watch delivers each change once and in order
    leases                 no lease ends while its holder may rely on it
    progress               a working majority serves clients in time, and holds few elections

Each invariant receives events as plain numbers, and raises `Violation` at the first illegal one. It does not
know where the events come from. In the simulator, `Simulation` reports what clients see and compares nodes,
`Inside` reports the promises and disks of single nodes, `CoreProbe` the effects of single messages,
`LeaseHolder` the leases, and `Probe` how long clients wait.

A new invariant needs a module, a line above, a reporter in chaos/sim, and a story in
tests/tools/chaos/test_invariants.py that violates it.
"""

from __future__ import annotations


class Violation(BaseException):
    """An invariant was violated.

    This is not an `Exception`, because it is raised inside a node's code, which must not catch it as an error
    of its own.

    Args:
        invariant: the name of its module, or the failure of a run: "convergence", "halted".
        what: what was seen, with both values that conflict.
    """

    def __init__(self, invariant: str, what: str) -> None:
        super().__init__(f"{invariant}: {what}")
        self.invariant = invariant
