"""The interfaces that a driver needs: time, disk, network and an applier.

The server passes real implementations (asyncio, LMDB, TCP), and tests pass their own. All callbacks run on
the driver's thread. Nothing here may block, so implementations do slow work elsewhere.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from raftstate.errors import FailedPreconditionError
from raftstate.server.machine.types import EntryResult
from raftstate.server.node.peers.messages import PeerBody
from raftstate.server.raft.types import ConfState, Entry, HardState, SnapshotMetadata

T = TypeVar("T")

Done = Callable[[BaseException | None], None]


class Timer(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Cancel the call. Harmless if it was already made."""


class Clock(Protocol):
    """Time, and scheduled calls."""

    def monotonic_ns(self) -> int:
        """Return a monotonic time that is never slewed."""

    def boot_ns(self) -> int:
        """Return a monotonic time that keeps running while the machine sleeps."""

    def wall_ns(self) -> int:
        """Return the time of day. It only serves to detect pauses of the machine, by its jumps."""

    def cpu_ns(self) -> int:
        """Return the CPU time of the calling thread."""

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """Call the function once, after `delay_s` seconds."""

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Call the function after the events that are waiting now."""


class Thread(Protocol):
    """A thread for work that would block the event loop."""

    def run(self, work: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        """Do the work after all earlier work. `done` gets its result or error on the event loop."""

    async def end(self) -> None:
        """Wait for the last work and its `done`, and end the thread."""


class LogDisk(Protocol):
    """Writes the log. Requests become durable in the order in which they were made."""

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], done: Done) -> None:
        """Call `done(None)` once this and all earlier requests are durable.

        If that fails, call it with the error. Then no later request will become durable either.
        """

    def install(
        self, publish: Callable[[], None], hard_state: HardState, index: int, term: int, done: Done
    ) -> None:
        """In order with the appends: call `publish`, which may block; then restart the log after the boundary
        (`index`, `term`), and save `hard_state`, whose commit index is `index`. `done`: as for `append`.
        """

    @property
    def damaged(self) -> Sequence[int]:
        """The indexes of the damaged records found so far, ascending. A new object whenever this changes."""

    def refill(self, entries: Sequence[Entry], anchor: tuple[int, int] | None, done: Done) -> None:
        """Replace damaged records in place, if the log still contains the `anchor` (index, term); None: the
        entries are committed. Intact records stay unchanged. `done`: as for `append`.
        """

    def compact(self, to_index: int, done: Done) -> None:
        """Remove the entries up to `to_index`, which are durably applied. `done`: as for `append`."""

    @property
    def outstanding_since_ns(self) -> int | None:
        """Since when the disk has had a write to do without finishing any, in the clock's time; None: it has
        nothing to do.
        """

    @property
    def writing_bytes(self) -> int:
        """The size of the entries in the current write. Larger writes take longer."""


class PreparedState(Protocol):
    """A complete state on this node's disk, verified and durable, but not in use yet."""

    @property
    def cluster_id(self) -> int:
        """The cluster that it belongs to."""

    @property
    def metadata(self) -> SnapshotMetadata:
        """Its last applied entry and its configuration."""

    def discard(self) -> None:
        """Remove it. If it is already in use, it stays."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """A snapshot of this node's state, ready to send."""

    name: str
    metadata: SnapshotMetadata
    size_bytes: int
    raw_bytes: int
    """The approximate size of the state on disk."""


class SnapshotBuild(Protocol):
    """Builds a new state from a snapshot's bytes, next to the one in use. Calls are processed in order. An
    error is final.
    """

    def feed(self, data: bytes, done: Done) -> None:
        """Take the next bytes. `done` is called when they are processed."""

    def finish(self, done: Callable[[PreparedState | BaseException], None]) -> None:
        """After all bytes: verify everything and make it durable."""

    def discard(self) -> None:
        """Cancel the build and remove what exists. Harmless after `finish` is done."""


class SnapshotDisk(Protocol):
    """Makes snapshots of this node's state, and builds states from other nodes' snapshots."""

    def make(self, done: Callable[[SnapshotFile | BaseException], None]) -> Callable[[], None]:
        """Write a snapshot of the current state. Return a function that cancels it; `done` is then not
        called.
        """

    def read(
        self, file: SnapshotFile, offset: int, size: int, done: Callable[[bytes | BaseException], None]
    ) -> None:
        """Read a part of a snapshot file."""

    def remove(self, file: SnapshotFile) -> None:
        """Remove a snapshot file."""

    def why_no_room(self, raw_bytes: int) -> str:
        """Return why the disk has no room for a state of this size, as readable text; empty: it has."""

    def build(self) -> SnapshotBuild:
        """Begin to build a state. Only one at a time."""

    def make_current(self, prepared: PreparedState) -> None:
        """Make the next start open `prepared`, durably. Blocks; may be called on any thread."""

    def adopt(self, prepared: PreparedState) -> None:
        """Let readers and writers use a state that has become current: see `Applier.replace`."""


HARMLESS_LAG_NS = 20_000_000
"""A lag up to this one slows neither writes nor background work. Followers should stay under 50 ms."""
LAZY_S = 0.040
"""How long a follower lets entries wait for more, if no read, write or watch waits for them. A transaction
costs more than a put in it. This is half the default heartbeat, which such a follower may have waited for."""


class ApplyTime(msgspec.Struct, frozen=True):
    """How long applying took, and for how much of that the event loop did not run."""

    took_ns: int
    waited_ns: int


class StateSync(NamedTuple):
    """The flush or sync of a checkpoint that runs on a thread now. `since_ns` is None if none does."""

    since_ns: int | None
    size_bytes: int
    ended_count: int
    """How many syncs have ended before."""


class Applier(Protocol):
    """Applies committed entries, in order."""

    apply_time: ApplyTime
    """During a call of `done`: the share of its entries in their transaction's time."""

    def apply(
        self,
        entries: Sequence[Entry],
        conf_states: Mapping[int, ConfState],
        done: Callable[[list[EntryResult]], None],
    ) -> None:
        """Apply entries. Call `done` with their results once readers can see them. A failure halts the node.

        If answers are large, `done` is called several times, each time with the next results.
        """

    @property
    def is_busy(self) -> bool:
        """Whether entries are being applied on a thread, or can't be applied because the state is damaged.
        Nobody else may use the machine meanwhile."""

    @property
    def is_ready(self) -> bool:
        """Whether new entries would be applied at once, on the event loop and on disk."""

    @property
    def log_boundary(self) -> int:
        """The last entry that was removed from the log, or soon will be. The log does not continue older
        snapshots."""

    @property
    def state_sync(self) -> StateSync:
        """What the disk is doing for the state."""

    def between_transactions(self, job: Callable[[], None]) -> None:
        """Run a job as soon as no thread uses the machine."""

    def replace(
        self, adopt: Callable[[], None], done: Done, *, catch_up: Callable[[], None] | None = None
    ) -> None:
        """Switch to another state that has become current, as soon as nothing uses the present one.

        Args:
            adopt: makes the store use the other state. Called on the event loop.
            done: called with None when the machine is loaded from the new state, before more entries are
                applied. If `catch_up` or `adopt` fails, it is called with the error. Then the node must halt.
            catch_up: called first, on a thread. It applies entries to the other state until that is at least
                as far as the present one, which stays unchanged meanwhile. None: the other state is an
                installed snapshot. It contains all entries that wait to be applied, so these are dropped, and
                the log begins after it.
        """


class GoneError(FailedPreconditionError):
    """This node no longer belongs to its cluster: it was removed, or replaced by another node."""


class Network(Protocol):
    """Sends messages to peers. Messages may be lost, but not altered."""

    def send(self, to: int, body: PeerBody) -> bool:
        """Send a message. Return False if it was certainly not sent."""


ELECTION_TIMEOUT_MS_DEFAULT = 400


@dataclass(frozen=True, slots=True)
class Timing:
    """The cluster's times: all its nodes must use the same."""

    heartbeat_ms: int
    """The time between two heartbeats of a leader, which is one tick."""
    election_timeout_ms: int
    """The core draws each election timeout from [this, 2 x this)."""

    @property
    def election_ticks(self) -> int:
        """The election timeout in heartbeats. One more is added, because the first tick that a node counts
        may come at once.
        """
        return 1 + ceil(self.election_timeout_ms / self.heartbeat_ms)

    @property
    def stretch(self) -> float:
        """The factor for all timeouts that wait for a peer's answer or for an election.

        Those timeouts suit the default election timeout. A longer one means that peers are slower, so they
        grow with it. They never shrink, because a busy node doesn't get faster. A retry interval needs no
        factor, as long as a late answer still counts.
        """
        return max(1.0, self.election_timeout_ms / ELECTION_TIMEOUT_MS_DEFAULT)


@dataclass(frozen=True, slots=True)
class World:
    """Everything outside of the driver that it uses."""

    clock: Clock
    network: Network
    log_disk: LogDisk
    applier: Applier
    random: random.Random
    on_halt: Callable[[BaseException], None]
    snapshot_disk: SnapshotDisk
