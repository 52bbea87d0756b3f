"""Lets reads wait until they are confirmed to be linearizable, or until an entry is applied.

Many linearizable reads share one read-index round. A read joins the next round, never the current one,
because the leader must be asked for the index after the read began. The next round begins when the current
one is answered or overdue. Once the core has returned the index, the round's reads wait until that index is
applied here.

An overdue round is repeated under a new context: the leader may be gone, or has not committed anything in its
term yet. But it may also be far away, so the overdue round's answer still counts.

**An answer confirms exactly the reads that began before its question**, however late it comes. The index is
the leader's commit index at some moment after the question was asked, and a quorum has shown since that no
later leader had been elected by then. So the index covers every write that was acknowledged before the
question, and thus before those reads began. No step of this depends on how long the answer took, or on who
leads when it arrives. The state's age counts from the question, too, so a late answer reports a high age.

Those reads are the ones of the answered round and of all earlier rounds. For a read of a later round, the
index may be too old. So a context is never used twice (etcd issues 20418 and 21399).
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from raftstate.server.machine.types import Code
from raftstate.server.node.peers.messages import Rejected, refused
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.types import NONE, ReadState

ROUND_NS_MAX = 100_000_000
"""A round is overdue after this time without an answer. That is much shorter than clients' timeouts. It need
not grow with the distance, because it gives up nothing, and it limits a new read's wait for its round.
"""
OVERDUE_ROUNDS_MAX = 128
"""Beyond this many, the oldest round leaves its reads to the next one. It was asked over 12 s ago."""

ReadDone = Callable[[int | Rejected], None]
"""Called with a boot time (ns): when the leader was asked, or when the awaited index was applied. If the read
failed, it is called with the reason.
"""


class _Read(msgspec.Struct, eq=False):
    deadline_ns: int
    done: ReadDone | None
    index: int = 0
    """The index to wait for, if the read only waits for an entry to be applied."""

    def finish(self, outcome: int | Rejected) -> None:
        done, self.done = self.done, None
        if done is not None:
            done(outcome)


class _Round(msgspec.Struct):
    context: bytes
    asked_ns: int
    reads: list[_Read]


class Reads:
    """All waiting reads at one node.

    `nonce`: 8 random bytes, new at each start, so that a restarted node doesn't repeat contexts.
    """

    def __init__(
        self, raw: RawNode, now_ns: Callable[[], int], nonce: bytes, describe_leader: Callable[[], str]
    ) -> None:
        self._raw = raw
        self._now_ns = now_ns
        self._nonce = nonce
        self._describe_leader = describe_leader
        self._sequence = 0
        self.unasked: list[_Read] = []
        """Reads that wait for the next round."""
        self._round: _Round | None = None
        self._overdue: list[_Round] = []
        """Earlier rounds without an answer, oldest first. Each read is in the first round after it began."""
        self._confirmed: list[tuple[int, _Round]] = []
        """(read index, round), until the index is applied."""
        self._indexed: list[_Read] = []
        self.rounds_repeated = 0
        """The number of rounds that were repeated because they got no answer."""
        self.failed = 0
        """The number of reads that were refused because their confirmation or their entry did not come in
        time.
        """

    @property
    def waiting(self) -> int:
        """The number of reads that wait for a confirmation, or for an entry to be applied."""
        return sum(read.done is not None for read in self._all())

    @property
    def is_waiting(self) -> bool:
        """Whether any read waits."""
        return bool(self.unasked or self._indexed or self._confirmed or self._round or self._overdue)

    @property
    def needs_round(self) -> bool:
        """Whether reads wait for their first round, or for an overdue one to be repeated."""
        return bool(self.unasked or (self._overdue and self._round is None))

    def _unanswered(self) -> list[_Round]:
        return [*self._overdue, self._round] if self._round else [*self._overdue]

    def _all(self) -> list[_Read]:
        rounds = [round_ for _, round_ in self._confirmed] + self._unanswered()
        return [*self.unasked, *self._indexed, *(read for round_ in rounds for read in round_.reads)]

    def submit(self, timeout_ns: int, done: ReadDone) -> None:
        """Confirm that this node's state includes every write acknowledged before now, then call `done`."""
        self.unasked.append(_Read(self._now_ns() + timeout_ns, done))

    def wait_for(self, index: int, timeout_ns: int, applied_index: int, done: ReadDone) -> None:
        """Wait until the entry at `index` is applied here, then call `done` with the time when it was."""
        read = _Read(self._now_ns() + timeout_ns, done, index)
        if index <= applied_index:
            read.finish(self._now_ns())
        else:
            self._indexed.append(read)

    def flush(self) -> None:
        """Start a round if reads are waiting for one and there is a leader to ask. They don't wait for a
        round without reads of its own (see `ask`), because its answer may never come.
        """
        is_free = self._round is None or not self._round.reads
        if is_free and self.needs_round and self._raw.raft.lead != NONE:
            waiting, self.unasked = self.unasked, []
            self._ask(waiting)

    def ask(self) -> bool:
        """Ask the leader for its commit index, although no read waits for it. Return whether this was
        possible and necessary.
        """
        if self._round is not None or self._raw.raft.lead == NONE:
            return False
        self._ask([])
        return True

    def leader_changed(self) -> None:
        """Let `ask` ask the new leader, although the previous one has not answered."""
        if self._round is not None and not self._round.reads:
            self._set_round_aside()

    def _set_round_aside(self) -> None:
        """Make room for the next round, and keep the overdue ones whose answers would confirm a read."""
        self._overdue = self._unanswered()
        self._round = None
        if len(self._overdue) > OVERDUE_ROUNDS_MAX:
            oldest = self._overdue.pop(0)
            self._overdue[0].reads[:0] = oldest.reads
        self._drop_unneeded_rounds()

    def _drop_unneeded_rounds(self) -> None:
        while self._overdue and all(read.done is None for read in self._overdue[0].reads):
            del self._overdue[0]

    def _ask(self, reads: list[_Read]) -> None:
        if self._round is not None:
            self._set_round_aside()
        self._sequence += 1
        context = self._raw.raft.id.to_bytes(8, "big") + self._nonce + self._sequence.to_bytes(8, "big")
        self._round = _Round(context, self._now_ns(), reads)
        self._raw.read_index(context)

    def confirmed(self, states: list[ReadState], applied_index: int) -> None:
        """Handle the core's answers. Ignore answers to contexts that nobody waits for any more."""
        for state in states:
            rounds = self._unanswered()
            for count, round_ in enumerate(rounds, 1):
                if state.context == round_.context:
                    for earlier in reversed(rounds[: count - 1]):
                        round_.reads[:0] = earlier.reads
                    self._confirmed.append((state.index, round_))
                    if self._overdue:
                        del self._overdue[:count]
                        self._drop_unneeded_rounds()
                    if round_ is self._round:
                        self._round = None
                    break
        self.applied(applied_index)

    @property
    def wait_for_apply(self) -> bool:
        """Whether reads wait only for entries to be applied."""
        return bool(self._confirmed or self._indexed)

    def applied(self, applied_index: int) -> None:
        """Finish the reads whose index is applied."""
        if self._indexed:
            for read in [read for read in self._indexed if read.index <= applied_index]:
                self._indexed.remove(read)
                read.finish(self._now_ns())
        if not self._confirmed:
            return
        confirmed, self._confirmed = self._confirmed, []
        for index, round_ in confirmed:
            if index > applied_index:
                self._confirmed.append((index, round_))
        for index, round_ in confirmed:
            if index <= applied_index:
                for read in round_.reads:
                    read.finish(round_.asked_ns)

    def expire(self, applied_index: int) -> None:
        """Repeat a round that got no answer, and refuse reads that have waited too long."""
        if not self.is_waiting:
            return
        now_ns = self._now_ns()
        for read in [read for read in self._indexed if read.deadline_ns <= now_ns]:
            self._indexed.remove(read)
            self.failed += 1
            message = (
                f"the read waited for log index {read.index}, and this node has applied {applied_index}; "
                f"{self._describe_leader()}"
            )
            read.finish(refused(Code.OUT_OF_RANGE, message))
        for read in self._all():
            if read.deadline_ns <= now_ns and read.done is not None:
                self.failed += 1
                message = f"the read could not be confirmed in time; {self._describe_leader()}"
                read.finish(refused(Code.NO_LEADER, message))
        self.unasked = [read for read in self.unasked if read.done is not None]
        self._drop_unneeded_rounds()
        if self._round is not None and now_ns - self._round.asked_ns > ROUND_NS_MAX:
            self._set_round_aside()
            self.rounds_repeated += bool(self._overdue)

    def stop(self, reason: str) -> None:
        """Refuse all waiting reads."""
        rejected = refused(Code.NO_LEADER, reason)
        for read in self._all():
            read.finish(rejected)
        self.unasked = []
        self._indexed = []
        self._round = None
        self._overdue = []
        self._confirmed = []
