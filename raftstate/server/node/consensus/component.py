"""The interface through which the driver notifies the other components of a node."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from raftstate.server.machine.types import EntryResult
from raftstate.server.node.applied import AppliedState
from raftstate.server.raft.types import ConfChange, ConfChangeV2


class Progress(Protocol):
    """How far a node has applied its log. A component that needs no more of the `Driver` takes it as this."""

    applied_index: int
    applied: AppliedState


class Component:
    """A component of a node. `Driver.add` registers it for these notifications; by default it ignores them.

    They are called on the driver's thread. An exception halts the node.
    """

    handlers: Mapping[type, Callable[[int, Any], None]] = {}
    """Functions for messages from peers, by the type of the body. They are called with (sender, body). For
    their errors, see `Driver.receive`.
    """

    by_peer: Sequence[dict[int, Any]] = ()
    """The component's dicts whose keys are peers. The driver deletes former members from them, because ids
    are never used again.
    """

    def ticked(self) -> None:
        """A tick has passed. The core has already handled it."""

    def leader_changed(self, leader: int) -> None:
        """This node has learned of another leader; NONE: it doesn't know one any more."""

    def health_changed(self) -> None:
        """A problem that keeps this node from leading or from serving its data has appeared, changed or gone:
        see `Driver.health`.
        """

    def applied(self, results: Sequence[EntryResult]) -> None:
        """Entries were applied. Their requests have not been answered yet."""

    def configuration_changed(self, change: ConfChange | ConfChangeV2) -> None:
        """The core has switched to the configuration of a committed membership change. The change's entry is
        not applied yet: see `members_changed`.
        """

    def members_changed(self, before: AppliedState) -> None:
        """A membership change was applied, alone or in a snapshot. `before`: the state before it."""

    def log_damaged(self, indexes: Sequence[int]) -> None:
        """The known damage to the log has changed. `indexes`: all damaged records; empty: the log is
        repaired.
        """

    def state_installed(self) -> None:
        """A snapshot has replaced this node's state. Nothing was applied to the new state yet."""

    def state_exchanged(self) -> None:
        """This node has switched to other files of its state. Nothing was applied to them yet."""

    def snapshot_damaged(self) -> None:
        """A follower found damage in this node's snapshot. The cause may be damage in this node's state."""

    def check_disk_space(self) -> None:
        """Measure the free disk space and set `Driver.gate`, because the gate's allowance is used up."""

    def link_lost(self, peer: int) -> None:
        """A connection to or from a peer was closed or reset."""

    def is_followed(self) -> bool:
        """Return whether committed entries are wanted at once, for a watch or for bounded reads."""
        return False

    def stopped(self, reason: str) -> None:
        """The node has stopped or halted. Tell everybody who is waiting. `reason`: readable text."""


class Components:
    """One driver's components. The frequent notifications go only to those that have a method for them."""

    def __init__(self) -> None:
        self._all: list[Component] = []
        self.ticking: list[Component] = []
        self.applying: list[Component] = []
        self.following: list[Component] = []

    def __iter__(self) -> Iterator[Component]:
        return iter(self._all)

    def add(self, component: Component) -> None:
        """Add a component. It is notified after the earlier ones."""
        self._all.append(component)
        for components, method, default in (
            (self.ticking, component.ticked, Component.ticked),
            (self.applying, component.applied, Component.applied),
            (self.following, component.is_followed, Component.is_followed),
        ):
            if getattr(method, "__func__", None) is not default:
                components.append(component)
