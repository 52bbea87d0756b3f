"""The clusters that are explored, and what may happen to each."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, get_args

from raftstate.server.raft.types import MessageType

EventKind = Literal[
    "campaign",  # without pre-votes, as after a handover, because safety must not depend on them
    "timeout",  # a leader steps down; another node asks for pre-votes
    "crash",  # the node restarts with its finished writes, and applies its log again
    "kill",  # the same, but the applied state survives
    "read",
    "compact",
    "write",
    "burst",  # two writes at once
    "heartbeat",
    "reconnect",  # the leader takes all its messages and snapshots for lost, and sends heartbeats
    "transfer",
    "promote",
    "demote",
    "swap",  # two nodes gain or lose their votes in a joint change
    "add",
    "remove",
]
FaultKind = Literal[
    "stall",  # this link, disk or applier waits until it resumes
    "lose",
    "delay",  # later messages overtake this one
    "repeat",  # a copy of this message arrives later
    "isolate",  # all links of the sender stall
    "split",  # the links between these two nodes and all others stall
]

CHANGES: tuple[EventKind, ...] = ("promote", "demote", "swap", "add", "remove")
TARGETED_EVENTS: tuple[EventKind, ...] = ("transfer", *CHANGES)
LEADER_EVENTS: tuple[EventKind, ...] = ("write", "burst", "heartbeat", "reconnect", *TARGETED_EVENTS)

_FAULT_RATES: dict[str, tuple[float, ...]] = {
    **{kind.name: (0, 0, 0, 0, 0.3) for kind in MessageType},
    "APP": (0, 0, 0.3, 0.6),
    "VOTE_RESP": (0, 0.5, 0.8),
    "STORAGE_APPEND": (0, 0.2, 1),
    "STORAGE_APPLY": (0, 0.5),
}


@dataclass(frozen=True)
class Scenario:
    """A cluster that node 1 leads at first."""

    voters: int
    events: tuple[EventKind, ...]
    """Each episode of a walk uses the first two kinds, and some of the others."""
    faults: tuple[FaultKind, ...]
    """What may happen to a message. Disks and appliers can only stall."""
    walks: int
    """The number of walks in a default run."""
    quick_walks: int
    episodes: tuple[int, ...] = (4, 8, 12)
    """A walk draws the number of events in its episodes from these."""
    fault_rates: dict[str, tuple[float, ...]] = field(default_factory=_FAULT_RATES.copy)
    """An episode draws one of these rates for each type of message. Other types meet no fault in a walk."""
    learners: int = 0
    spares: int = 0
    """Nodes with empty disks that are no members yet."""
    single_entries: bool = False
    """Whether entries are sent and applied one at a time, as large ones are."""
    is_quiet: bool = False
    """Whether appends without entries are lost, and applying takes no time. Followers then learn of commits
    late, and there are far fewer states.
    """

    @property
    def ids(self) -> range:
        """The ids of the voters, then of the learners, then of the spares."""
        return range(1, self.voters + self.learners + self.spares + 1)


SCENARIOS: dict[str, Scenario] = {
    "lost-terms": Scenario(
        voters=3,
        events=("campaign", "write", "crash"),
        faults=("delay",),
        walks=100,
        quick_walks=60,
        episodes=(2, 3),
        fault_rates={"STORAGE_APPEND": (0.3, 1, 1), "APP": (0.6, 1)},
        is_quiet=True,
    ),
    "lost-tails": Scenario(
        voters=3,
        events=("campaign", "write", "crash"),
        faults=("delay",),
        walks=100,
        quick_walks=80,
        episodes=(2, 3),
        fault_rates={"STORAGE_APPEND": (0.3, 1, 1), "VOTE_RESP": (0.6, 1)},
        is_quiet=True,
    ),
    "elections": Scenario(
        voters=3,
        events=("campaign", "write", "crash"),
        faults=("stall", "lose"),
        walks=300,
        quick_walks=100,
        is_quiet=True,
    ),
    "late-votes": Scenario(
        voters=3,
        events=("timeout", "campaign"),
        faults=("delay",),
        walks=150,
        quick_walks=10,
        episodes=(3, 4),
        fault_rates={"PRE_VOTE_RESP": (0.5, 1, 1), "VOTE_RESP": (0.5, 0.7), "STORAGE_APPEND": (0, 0, 0.2)},
        is_quiet=True,
    ),
    "commits": Scenario(
        voters=3,
        events=("campaign", "write"),
        faults=("lose",),
        walks=200,
        quick_walks=10,
        fault_rates={"APP": (0.3, 0.5, 0.8)},
        single_entries=True,
        is_quiet=True,
    ),
    "overwrites": Scenario(
        voters=5,
        events=("campaign", "write"),
        faults=("lose", "delay"),
        walks=100,
        quick_walks=5,
        episodes=(8, 12),
        fault_rates={"APP": (0.5, 0.9), "STORAGE_APPEND": (0.1, 1)},
        is_quiet=True,
    ),
    "reads": Scenario(
        voters=5,
        events=("read", "campaign", "write"),
        faults=("delay", "split"),
        walks=150,
        quick_walks=10,
        fault_rates={"APP": (0, 0, 0.3), "READ_INDEX": (0, 0.5), "HEARTBEAT_RESP": (0, 0, 0.5)},
        is_quiet=True,
    ),
    "snapshots": Scenario(
        voters=3,
        events=("compact", "reconnect", "burst", "campaign", "kill"),
        faults=("stall", "lose", "delay"),
        walks=300,
        quick_walks=20,
        is_quiet=True,
    ),
    "voters": Scenario(
        voters=3,
        events=("campaign", "demote", "promote", "write", "crash"),
        faults=("lose", "isolate", "split"),
        walks=400,
        quick_walks=20,
        single_entries=True,
    ),
    "leaving": Scenario(
        voters=5,
        events=("campaign", "remove", "write", "timeout"),
        faults=("lose", "delay"),
        walks=250,
        quick_walks=10,
        fault_rates={"APP": (0.3, 0.6), "VOTE_RESP": (0, 0.3)},
        is_quiet=True,
    ),
    "joining": Scenario(
        voters=2,
        events=("add", "reconnect", "promote", "campaign", "remove", "read", "crash"),
        faults=("stall", "lose", "delay"),
        walks=200,
        quick_walks=10,
        spares=2,
    ),
    "everything": Scenario(
        voters=3,
        events=get_args(EventKind),
        faults=get_args(FaultKind),
        walks=200,
        quick_walks=10,
        learners=1,
        spares=1,
        single_entries=True,
    ),
}
