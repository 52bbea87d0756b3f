"""The limits that a request must pass to leave the backlog. The first one that objects names the `Hold`.

    leader      window, late renewal, apply time (`admission`), followers' lag (`lag_limit`)
    handover    window, late renewal, time until the successor leads
    follower    window

A limit is a function of the request, of the requests in flight, and of the time. It may be asked many times
about one request, and a later limit may still object. So it must not count the request as gone.
`writes.requests` has the three lists. Safety never depends on a limit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftstate.server.node.consensus.flow.holds import Hold
from raftstate.server.node.consensus.flow.request import Kind, Request

WINDOW_BYTES_MAX = 16 << 20
"""The maximum size of a leader's entries that are not applied yet. This is as much as a leader sends ahead of
its followers' answers. More would fill memory, disks and network, but finish no write sooner. A follower
forwards as much at most, so that its clients take turns, too. It counts their expected answers as well,
because those come back over its link.
"""
WINDOW_BYTES_WITH_LEASES_MAX = 4 << 20
"""The same limit while leases exist. A renewal can't pass what is in the log, and a slow disk takes a second
for 16 MiB.
"""
TRICKLE_FRACTION = 0.25
"""While at most this fraction of the limit is in flight, a request of any size may follow. Small writes and
renewals may overlap for ever, and a bulk request that waited for a gap would hold up all behind it.
"""
WINDOW_COMMANDS_MAX = 4_096
"""The limit in commands. A leader reaches it only if the other nodes are far away: see `admission`.
A follower forwards half as many, because they may wait at the leader, where a change of leader refuses them.
"""
UPLOAD_BYTES_MIN = 1 << 20
"""A bulk request of this size is an upload: copying and syncing it delays a renewal noticeably."""
LATE_FRACTION = 0.05
"""A renewal is late after this fraction of its timeout."""
PAUSE_NS_MIN = 1_000_000
"""Timers are not more precise."""


class InFlight:
    """The requests that a node has proposed or forwarded, and has no answer for. It lives for one turn.

    Args:
        size_bytes: their size.
        leads: whether this node proposes them.
        has_leases: whether the store has any.
        commands_max: see `WINDOW_COMMANDS_MAX`.
    """

    def __init__(
        self, sent: list[Request], size_bytes: int, *, leads: bool, has_leases: bool, commands_max: int
    ) -> None:
        self.requests = sent
        """Those of earlier turns, and then those that this turn has admitted."""
        self.size_bytes = size_bytes
        self.leads = leads
        self.bytes_max = WINDOW_BYTES_WITH_LEASES_MAX if has_leases else WINDOW_BYTES_MAX
        self.commands_max = commands_max
        self.commands = 0
        self.work = 0
        """Without renewals. No limit holds those back, so a steady flow of them would shut out the rest."""
        self.new_work = 0
        """The part of `work` that was admitted in this turn."""
        self.retry_ns = 0.0
        """See `retry_after`; 0: no limit has called it."""
        for request in sent:
            self.commands += request.commands
            if request.kind is not Kind.RENEWAL:
                self.work += request.work

    def admit(self, request: Request, limits: Sequence[Limit], now_ns: int) -> Hold | None:
        """Count a request as in flight and return None, or return why it must wait."""
        is_renewal = request.kind is Kind.RENEWAL
        # Renewals may exceed the limits, but only twofold, so that reads don't fall behind.
        is_exempt = is_renewal and self.commands < 2 * self.commands_max
        if not is_exempt:
            for limit in limits:
                reason = limit(request, self, now_ns)
                if reason is not None:
                    return reason
        self.requests.append(request)
        request.work_ahead = self.work
        request.bytes_ahead = self.size_bytes
        self.commands += request.commands
        self.size_bytes += request.size_bytes if self.leads else request.size_bytes + request.answer_bytes
        if not is_renewal:
            self.work += request.work
            self.new_work += request.work
        return None

    def retry_after(self, wait_ns: float) -> None:
        """Make the node ask the limits again after this time, because one may stop objecting by time alone.

        The node always asks again when a request or a message arrives, or an entry is applied.
        """
        wait_ns = max(PAUSE_NS_MIN, wait_ns)
        self.retry_ns = min(self.retry_ns, wait_ns) if self.retry_ns else wait_ns


Limit = Callable[[Request, InFlight, int], Hold | None]
"""Returns why a request must wait; None: it may go. The time is monotonic, in ns."""


def hold_for_window(request: Request, in_flight: InFlight, _now_ns: int) -> Hold | None:
    """Limit the bytes and the commands in flight. If nothing is in flight, any request may go."""
    if in_flight.leads:
        more_bytes = request.size_bytes
        commands_max = in_flight.commands_max
    else:
        more_bytes = request.size_bytes + request.answer_bytes
        commands_max = in_flight.commands_max // 2
    is_trickle = in_flight.size_bytes <= in_flight.bytes_max * TRICKLE_FRACTION
    bytes_fit = is_trickle or in_flight.size_bytes + more_bytes <= in_flight.bytes_max
    commands_fit = not in_flight.commands or in_flight.commands + request.commands <= commands_max
    if bytes_fit and commands_fit:
        return None
    return Hold.LOG_BUSY if in_flight.leads else Hold.FORWARDING


def hold_for_late_renewal(request: Request, in_flight: InFlight, now_ns: int) -> Hold | None:
    """Hold an upload back while a renewal in the log has waited long for the previous upload.

    Otherwise the nodes would copy and sync both together, and the renewal would take as long as two or three
    uploads. Later renewals have no upload ahead, so they can't starve it.
    """
    if request.size_bytes < UPLOAD_BYTES_MIN:
        return None
    for each in in_flight.requests:
        if each.kind is Kind.RENEWAL and each.bytes_ahead >= UPLOAD_BYTES_MIN:
            timeout_ns = each.deadline_ns - each.arrived_ns
            if now_ns - each.arrived_ns > timeout_ns * LATE_FRACTION:
                return Hold.LOG_BUSY
    return None
