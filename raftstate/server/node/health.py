"""The problems that keep a node from leading or from serving reads.

Each part of a node reports a problem here under its own name (such as a damaged log, a full disk or a
diverged state), and withdraws it when it is solved. All other parts ask here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from raftstate.protocol.alarms import AlarmKind

STOPPING = "stopping"
"""The name of the limit of a node that was told to stop."""


class Limit(NamedTuple):
    """A problem. `reason`: a sentence for operators that says what to do."""

    reason: str
    may_lead: bool
    may_read: bool
    """Whether the node may still serve its data: in reads and watches, and to peers as a snapshot."""
    as_last_resort: bool = False
    """Whether this node may lead when no healthier one does."""
    may_write: bool = True
    """Whether the node may take writes from clients."""
    is_ready: bool = True
    """False: probes send clients to other nodes, although this node's data is intact."""
    kind: AlarmKind = AlarmKind.OTHER


class Health:
    """Whether a node may lead and serve reads, judging by its current problems.

    Only the driver's thread may use this. `on_changed` is called at each change.
    """

    def __init__(self, on_changed: Callable[[], None]) -> None:
        self.may_lead = True
        """Whether this node may stand for election and stay leader."""
        self.may_lead_as_last_resort = True
        """Whether this node may stand for election when there has been no leader for a while."""
        self.may_read = True
        """Whether this node may serve its data."""
        self.may_write = True
        """Whether this node may take writes from clients."""
        self._limits: dict[str, Limit] = {}
        self._on_changed = on_changed

    def limit(
        self,
        what: str,
        reason: str,
        *,
        may_lead: bool = True,
        may_read: bool = True,
        as_last_resort: bool = False,
        may_write: bool = True,
        is_ready: bool = True,
        kind: AlarmKind | None = None,
    ) -> None:
        """Report a problem, as `Limit` describes it. It replaces an earlier one of the same name (`what`)."""
        kind = kind or (AlarmKind.OTHER if may_read else AlarmKind.NO_READS)
        limit = Limit(reason, may_lead, may_read, as_last_resort, may_write, is_ready, kind)
        if self._limits.get(what) != limit:
            self._limits[what] = limit
            self._notify()

    def lift(self, what: str) -> None:
        """Withdraw a problem. Harmless if there is none."""
        if self._limits.pop(what, None) is not None:
            self._notify()

    @property
    def limits(self) -> Mapping[str, Limit]:
        """The current problems by name."""
        return dict(self._limits)

    @property
    def alarms(self) -> tuple[str, ...]:
        """The reasons of all problems."""
        return tuple(limit.reason for limit in self._limits.values())

    def why_not_read(self) -> str:
        """Return why the data may not be served; empty: it may."""
        return "; ".join(limit.reason for limit in self._limits.values() if not limit.may_read)

    def why_not_ready(self) -> str:
        """Return why this node makes too little progress to get traffic; empty: it makes enough."""
        return "; ".join(limit.reason for limit in self._limits.values() if not limit.is_ready)

    def why_not_write(self) -> str:
        """Return why writes of clients are refused; empty: they are not."""
        return "; ".join(limit.reason for limit in self._limits.values() if not limit.may_write)

    def _notify(self) -> None:
        limits = self._limits.values()
        self.may_lead = all(limit.may_lead for limit in limits)
        self.may_lead_as_last_resort = all(limit.may_lead or limit.as_last_resort for limit in limits)
        self.may_read = all(limit.may_read for limit in limits)
        self.may_write = all(limit.may_write for limit in limits)
        self._on_changed()
