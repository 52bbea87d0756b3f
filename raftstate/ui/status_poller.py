"""Asks the nodes for their status every few seconds, and remembers the last minutes.

Pages show the last answer. So they don't wait for a node that hangs, and many pages cost no more than one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from raftstate.admin.doctor.cluster import Look
from raftstate.admin.follower_lag import highest_lag_ms
from raftstate.admin.summary import without_guesses
from raftstate.client import AsyncClient, NodeStatus
from raftstate.errors import InvalidArgumentError, RaftstateError
from raftstate.models.base.records import now_ms

EVERY_S = 2.0
KEPT_S = 600


class Sample(msgspec.Struct, frozen=True):
    """The cluster at one moment.

    `writes_per_s`: revisions a second since the sample before; a transaction is one. `lag`: the committed
    entries that the slowest node has not applied; null: this user may not know. `visibility_lag_ms`: the lag
    of the slowest follower among those with a known lag; null: there is none.
    """

    at: datetime
    writes_per_s: float
    lag: int | None
    visibility_lag_ms: float | None


class StatusPoller:
    """The status of a cluster, as one client sees it. `guesses`: nobody has named the nodes' addresses."""

    def __init__(self, store: AsyncClient, *, guesses: bool) -> None:
        self._store = store
        self._guesses = guesses
        self.look: Look | None = None
        """The last answers. They are old if `error` is set."""
        self.error: RaftstateError | None = None
        self.samples: deque[Sample] = deque(maxlen=int(KEPT_S / EVERY_S))
        self.has_asked = asyncio.Event()

    @property
    def nodes(self) -> list[NodeStatus]:
        """The nodes that have answered the last time that any did."""
        return [node for node in self.look.nodes if not node.error] if self.look else []

    async def ask(self) -> None:
        """Ask all nodes once."""
        before = self.look
        revision = self._revision()
        asked_ms = now_ms()
        try:
            nodes = await self._store.status()
        except RaftstateError as error:
            self.error = error
        else:
            self.error = None
            self.look = Look(without_guesses(nodes) if self._guesses else nodes, asked_ms, now_ms())
            if before is not None and asked_ms > before.asked_ms:
                rate = max(0, self._revision() - revision) * 1_000 / (asked_ms - before.asked_ms)
                lag_ms = highest_lag_ms(nodes)
                self.samples.append(Sample(datetime.now(UTC), round(rate, 1), self._unapplied(), lag_ms))
        self.has_asked.set()

    def watch_at_leader(self) -> None:
        """Let the client begin its next watches at the leader.

        A follower with a watch asks the leader at each heartbeat, which costs both over 1 % of a core.
        """
        for node in self.nodes:
            if node.role == "leader":
                with suppress(InvalidArgumentError):  # the client has not met it yet
                    self._store.read_from(node.endpoint)

    def _revision(self) -> int:
        return max((node.revision for node in self.nodes), default=0)

    def _unapplied(self) -> int | None:
        nodes = self.nodes
        if any(node.restricted for node in nodes):
            return None
        return max(node.commit_index for node in nodes) - min(node.applied_index for node in nodes)
