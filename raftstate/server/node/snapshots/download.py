"""Downloads a snapshot from another node, and builds a verified state from it next to the one in use.

    pulling: bytes arrive and are processed ──> verifying ──> done(state)
       └── nothing arrives, or it is damaged ───────┴───────> done(error)

Followers that are too far behind for the log get their state this way, and so do nodes whose own state is
damaged. Late, repeated and unordered bytes do no harm.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raftstate.errors import DataLossError, RaftstateError
from raftstate.server.node.environment import PreparedState, SnapshotBuild
from raftstate.server.raft.types import SnapshotMetadata

PULL_BYTES = 512 << 10
"""The size of one request: eight chunks, which travel while earlier ones are being processed."""
AHEAD_BYTES = 4 * PULL_BYTES
"""The maximum number of bytes that were requested and are not processed yet. They may all be in memory. A
sender keeps no more than four waiting requests."""
AHEAD_NS = 1_000_000_000
"""Another request waits while more is under way than was processed in this time. Otherwise a slow link would
take so long for the last bytes that the sender, which hears no new request, gives up."""
EARLY_MAX = 64
"""The maximum number of chunks kept because they arrived ahead of earlier ones."""
PULL_AGAIN_NS = 500_000_000
"""If nothing arrives for this long, the next bytes are taken for lost, and requested again. They may only be
late, so one request is repeated, not all: on a slow link, the copies would hold up new bytes."""
STALL_NS = 15_000_000_000
"""If nothing arrives for this long, the transfer fails. A node can restart in this time. Leaders wait less,
so that they report the failure first.
"""


class NoCopyError(RaftstateError):
    """No copy is available at the moment. There may be one soon, or at another node."""


class Download:
    """Downloads one file. Times are monotonic, in ns.

    Args:
        build: processes the bytes.
        size_bytes: the size of the file.
        pull: requests bytes from the other node: (offset, size). While the state is being verified, it is
            called with (end of the file, 0) again and again, to show that this node is alive.
        why_not: returns why a verified state is not the offered one; empty: it is.
        done: called once with the state or an error, unless `cancel` is called first. `NoCopyError`: nothing
            arrived for too long. `DataLossError`: the bytes are wrong.
    """

    def __init__(
        self,
        build: SnapshotBuild,
        size_bytes: int,
        now_ns: Callable[[], int],
        *,
        pull: Callable[[int, int], object],
        why_not: Callable[[PreparedState], str],
        done: Callable[[PreparedState | BaseException], None],
    ) -> None:
        self._build = build
        self.size_bytes = size_bytes
        self._now_ns = now_ns
        self._pull = pull
        self._why_not = why_not
        self._done = done
        self.is_pulling = True
        """Whether more bytes are expected."""
        self.has_ended = False
        """Whether the download has finished, failed or been cancelled."""
        self._pulled_to = 0
        """All bytes before this offset were requested."""
        self._received_to = 0
        self.processed_to = 0
        """All bytes before this offset are in the new state."""
        self._early: dict[int, bytes] = {}
        """Offset -> bytes that arrived ahead of earlier ones."""
        self._recent: deque[tuple[int, int]] = deque()
        """(time, offset) of the chunks processed within `AHEAD_NS`."""
        began_ns = now_ns()
        self._asked_ns = began_ns
        self._arrived_ns = began_ns
        self._progress_ns = began_ns
        self._pull_more()

    def _pull_more(self) -> None:
        """Request more bytes, within `AHEAD_BYTES` and `AHEAD_NS`."""
        while self._recent and self._now_ns() - self._recent[0][0] > AHEAD_NS:
            self._recent.popleft()
        recent_bytes = self.processed_to - self._recent[0][1] if self._recent else 0
        last_offset = self.processed_to + min(AHEAD_BYTES - PULL_BYTES, recent_bytes)
        while self._pulled_to < self.size_bytes and self._pulled_to <= last_offset:
            self._pull(self._pulled_to, PULL_BYTES)
            self._pulled_to = min(self._pulled_to + PULL_BYTES, self.size_bytes)
            self._asked_ns = self._now_ns()

    def chunk(self, offset: int, data: bytes) -> None:
        """Process some bytes of the file."""
        self._arrived_ns = self._now_ns()
        if (
            not self.is_pulling
            or not self._received_to <= offset < self._pulled_to
            or not data
            or len(self._early) >= EARLY_MAX
        ):
            return  # lost bytes are requested again, and repeated ones are not needed
        self._early[offset] = data
        while self.is_pulling and self._received_to in self._early:
            self._process(self._early.pop(self._received_to))
        self._early = {start: chunk for start, chunk in self._early.items() if start > self._received_to}

    def _process(self, data: bytes) -> None:
        end = self._received_to + len(data)
        self._received_to = end
        if end > self.size_bytes:
            self._fail(DataLossError(f"more came than the {self.size_bytes} bytes offered"))
            return
        self._pulled_to = max(self._pulled_to, end)
        self._progress_ns = self._now_ns()

        def processed(error: BaseException | None) -> None:
            if not self.is_pulling:
                return
            if error is not None:
                self._fail(error)
                return
            self._recent.append((self._now_ns(), self.processed_to))
            self.processed_to = end
            self._progress_ns = self._now_ns()  # the time until now was spent on this node's disk
            if end == self.size_bytes:
                self._verify()
            else:
                self._pull_more()

        self._build.feed(data, processed)

    def _verify(self) -> None:
        self.is_pulling = False
        self._send_keepalive()

        def verified(result: PreparedState | BaseException) -> None:
            if isinstance(result, BaseException):
                if not self.has_ended:
                    self._fail(result)
                return
            if self.has_ended:
                result.discard()
                return
            why_not = self._why_not(result)
            if why_not:
                result.discard()
                self._fail(DataLossError(why_not))
                return
            self.has_ended = True
            self._done(result)

        self._build.finish(verified)

    def _send_keepalive(self) -> None:
        self._asked_ns = self._now_ns()
        self._pull(self.size_bytes, 0)

    def tick(self, now_ns: int) -> None:
        """Request lost bytes again, and fail if nothing arrives for too long."""
        if self.has_ended:
            return
        if not self.is_pulling:
            if now_ns - self._asked_ns > PULL_AGAIN_NS:
                self._send_keepalive()
        elif self.processed_to < self._received_to:
            return  # this node's disk is slow, not the other node
        elif now_ns - self._progress_ns > STALL_NS:
            self._fail(NoCopyError(f"no byte came in {STALL_NS // 1_000_000_000} s"))
        elif now_ns - max(self._asked_ns, self._arrived_ns, self._progress_ns) > PULL_AGAIN_NS:
            self._asked_ns = now_ns
            self._pull(self._received_to, min(PULL_BYTES, self._pulled_to - self._received_to))

    def _fail(self, error: BaseException) -> None:
        self.cancel()
        self._done(error)

    def cancel(self) -> None:
        """Cancel the download, unless it is over. `done` is not called any more."""
        if not self.has_ended:
            self.has_ended = True
            self.is_pulling = False
            self._build.discard()


def why_other_state(state: PreparedState, cluster_id: int, offered: SnapshotMetadata) -> str:
    """Return why a state is not the offered one; empty: it is."""
    if state.cluster_id != cluster_id:
        return f"the copy is of cluster {state.cluster_id:016x}, not of {cluster_id:016x}"
    if state.metadata != offered:
        return f"the copy is {state.metadata}, {offered} was offered"
    return ""
