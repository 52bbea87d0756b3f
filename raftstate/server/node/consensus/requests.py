"""Brings requests into the log: holds them, proposes or forwards them, and answers each exactly once.

    submitted ──> held ─┬─ this node leads*──> proposed ───┬─ its entry is applied ────────────> answered
                        │                                  ├─ another entry has its index ─────> refused
                        │                                  └─ deadline, or a snapshot instead ─> unknown
                        ├─ another node leads*─> forwarded ┬─ reply ───────────────────────────> answered
                        │                                  └─ the link is lost, or deadline ───> unknown
                        └─ too little time left, or no leader for too long ────────────────────> refused

    * if not too much is on its way (`admission`); otherwise the request waits for its turn (`backlog`).
      Renewals of leases may also wait for each other (`renewals`)

A request leaves `held` once. No node proposes or forwards it a second time, because only the client knows
whether it may be executed twice. If a request was proposed or forwarded, but not answered in time, its
outcome is *unknown*. A refused request is *not applied*, and never will be.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Hashable, Sequence
from itertools import chain, count
from typing import TYPE_CHECKING

import msgspec

from raftstate._util.logs import get_logger
from raftstate.errors import InvariantError
from raftstate.server.machine.types import Code, EntryResult, Envelope, Fault, Item
from raftstate.server.node.consensus.entries import EntryFiller, last_stamp
from raftstate.server.node.consensus.flow.admission import Admission
from raftstate.server.node.consensus.flow.backlog import Backlog
from raftstate.server.node.consensus.flow.holds import Hold, HoldMeter
from raftstate.server.node.consensus.flow.lag_limit import LARGE_WORK
from raftstate.server.node.consensus.flow.renewals import (
    UPLOAD_BYTES_MIN,
    Gathering,
    is_late_behind_upload,
    renewed_leases,
)
from raftstate.server.node.consensus.request import RENEWALS, Request, Tally, size_of
from raftstate.server.node.consensus.write_gate import Gate
from raftstate.server.node.peers.frames import FrameError
from raftstate.server.node.peers.messages import (
    Basis,
    Executed,
    Forward,
    ForwardReply,
    Outcome,
    Rejected,
    Reply,
    refused,
    unknown,
)
from raftstate.server.raft.errors import Damaged, ProposalDropped
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE

if TYPE_CHECKING:
    from raftstate.server.node.consensus.driver import Driver

log = get_logger("raftstate.node.consensus.requests")

PROPOSED_BYTES_MAX = 16 << 20
"""The maximum size of a leader's entries that are not applied yet. This is as much as a leader sends ahead of
its followers' answers. More would fill memory, disks and network, but finish no write sooner. A follower
forwards as much at most, so that its clients take turns, too. It counts their expected answers as well,
because those come back over its link.
"""
PROPOSED_BYTES_WITH_LEASES_MAX = 4 << 20
"""The same limit while leases exist. A renewal can't pass what is in the log, and a slow disk takes a second
for 16 MiB.
"""
TRICKLE_FRACTION = 0.25
"""While at most this fraction of the limit is in flight, a request of any size may follow. Small writes and
renewals may overlap for ever, and a large request that waited for a gap would hold up all behind it.
"""
PROPOSED_COMMANDS_MAX = 4_096
"""The limit in commands. A leader reaches it only if the other nodes are far away: see `admission`.
A follower forwards half as many, because they may wait at the leader, where a change of leader refuses them.
"""
WAIT_NS_MAX = 60_000_000_000
"""No request is kept in memory for longer, whatever its timeout. If it was proposed and is not committed by
then, its outcome is unknown.
"""
HOLD_NS_MAX = 1_600_000_000
"""How long a request waits for a leader: two of the longest election timeouts. After that, none is likely to
appear soon, so the client is told at once instead of at its deadline.
"""
REPLACED_NS_MAX = 200_000_000
"""How long a replaced leader may take to answer forwarded requests. If it handed leadership over, it has
applied them by then.
"""
LARGE_ANSWER_BYTES = 64 << 10
"""A refusal names the size of an answer as its reason only above this."""

_MOVING = "the cluster may just have moved to another machine version; not run; ask again"

_encode = msgspec.msgpack.Encoder().encode


class Requests:
    """All requests at one node."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._raw = driver.raw
        self._network = driver.world.network
        self._now_ns = driver.world.clock.monotonic_ns
        self.hold_ns_max = int(HOLD_NS_MAX * driver.timing.stretch)
        self.gate = Gate(driver.check_disk_space)
        """Decides which writes are proposed here when disk space is low."""
        self.held = Backlog()
        """Requests that wait for a leader or for their turn."""
        self.holds = HoldMeter(self._now_ns)
        self._gathering = Gathering(driver)
        self.proposed_commands_max = PROPOSED_COMMANDS_MAX
        self.admission = Admission(
            driver.world.clock, lambda: len(driver.applied.members) > 1, driver.turn, driver.lag_limit.wait_ns
        )
        self.batch_operations = 0
        """The size of the batches that the leader wants; 0: unknown."""
        self._proposed: dict[int, tuple[int, list[Request]]] = {}
        """Log index -> (term, requests) of the entries that were proposed here."""
        self._forwarded: dict[int, Request] = {}
        # The ids must differ from those before a restart, because answers to old requests may still arrive.
        self._forward_ids = count(driver.world.random.getrandbits(62))
        self._deadlines: list[tuple[int, int, Request]] = []
        self._sequence = count()
        self.took_ns = 0
        """How long the last finished request was on its way to the present leader and through its log."""
        self._entries = EntryFiller()
        self.tally = Tally()

    @property
    def pending(self) -> int:
        """The number of requests that were proposed or forwarded, and wait for the outcome."""
        return len(self._forwarded) + sum(len(requests) for _, requests in self._proposed.values())

    @property
    def owes_peers_answers(self) -> bool:
        """Whether requests that other nodes have forwarded wait here."""
        proposed = (request for _, requests in self._proposed.values() for request in requests)
        return any(request.forwarded for request in chain(proposed, self.held))

    @property
    def wait_for_apply(self) -> bool:
        """Whether requests that were proposed here wait for their entries to be applied."""
        return bool(self._proposed)

    @property
    def needs_flush(self) -> bool:
        """Whether requests are held that should go as soon as they can."""
        return bool(self.held) and not self._gathering.is_waiting

    @property
    def has_deadlines(self) -> bool:
        """Whether any request has a deadline that must still be checked."""
        return bool(self._deadlines)

    def until_deadline_ns(self) -> int:
        """Return the time until the next deadline. Call it if `has_deadlines`."""
        return self._deadlines[0][0] - self._now_ns()

    def submit(
        self,
        item: Item,
        commands: int,
        timeout_ns: int,
        reply: Reply,
        client: Hashable,
        *,
        txn_operations: int = 0,
        answer_bytes: int = 0,
        basis: Basis | None = None,
        is_shortened: bool = False,
        forwarded: bool = False,
    ) -> Request | None:
        """Take a request. `reply` is called exactly once, at the latest soon after the deadline.

        `client`: in overload, clients take turns. `forwarded`: another node sent it, so it is refused rather
        than forwarded again. Returns the request, which can be abandoned; None: it was refused.
        """
        if not self._driver.health.may_write:
            self.tally.refused += not forwarded
            reply(refused(Code.NO_LEADER, self._driver.health.why_not_write()))
            return None
        size, now_ns = size_of(item), self._now_ns()
        leases = renewed_leases(item)
        queue = RENEWALS if leases else client
        if self.held:
            overload = self.held.why_full(queue, size)
            if not overload and self._waits_for_turns():
                overload = self.held.why_too_late(queue, timeout_ns, now_ns)
            if overload:
                self.tally.refused += not forwarded
                reply(refused(Code.RESOURCE_EXHAUSTED, overload))
                return None
        deadline_ns = now_ns + min(timeout_ns, WAIT_NS_MAX)
        hold_until_ns = min(deadline_ns, now_ns + self.hold_ns_max)
        request = Request(
            item,
            commands,
            size,
            deadline_ns,
            hold_until_ns,
            reply,
            forwarded,
            tally=self.tally,
            arrived_ns=now_ns,
            client=client,
            txn_operations=txn_operations,
            answer_bytes=0 if leases else answer_bytes,
            basis=basis,
            only_renews=bool(leases),
            is_shortened=is_shortened,
        )
        self.admission.note_client(queue, now_ns)
        if leases is not None and self._may_propose():
            self._gathering.add(request, leases, is_first=not self.held)
            if self._gathering.is_waiting:
                self.holds.note(Hold.GATHERING)
        else:
            self._gathering.end()
        self.held.append(request)
        heapq.heappush(self._deadlines, (request.hold_until_ns, next(self._sequence), request))
        self._driver.watch_deadlines(hold_until_ns - now_ns)
        return request

    def _waits_for_turns(self) -> bool:
        """Return whether held requests wait for their turn, rather than for a leader."""
        lead = self._raw.raft.lead
        return self._may_propose() or any(request.sent_to == lead for request in self._forwarded.values())

    def receive(self, sender: int, forward: Forward) -> None:
        """Take a request that another node has forwarded, and send the answer back."""

        def reply(outcome: Outcome) -> None:
            if isinstance(outcome, Rejected):
                self._network.send(sender, ForwardReply(forward.id, rejected=outcome))
                return
            term = self._raw.raft.term if self._raw.raft.state is Role.LEADER else 0
            try:
                self._network.send(
                    sender, ForwardReply(forward.id, outcome, None, self.batch_operations, term)
                )
            except FrameError as error:
                # The machine's limits keep answers smaller than a frame. If one is too large nevertheless,
                # that is no reason to halt.
                log.error("answer not sent", to=sender, index=outcome.index, error=str(error))
                rejected = unknown(f"the write was applied, but its answer is too large: {error}")
                self._network.send(sender, ForwardReply(forward.id, rejected=rejected))

        if self._raw.raft.state is not Role.LEADER:
            # Don't forward it again. Two nodes that take each other for the leader would pass it back and
            # forth.
            reply(self._not_leading())
            return
        timeout_ns = forward.timeout_ms * 1_000_000
        self.submit(
            forward.item,
            forward.commands,
            timeout_ns,
            reply,
            ("node", sender, forward.client),
            txn_operations=forward.txn_operations,
            answer_bytes=forward.answer_bytes,
            basis=forward.basis,
            is_shortened=forward.is_shortened,
            forwarded=True,
        )

    def flush(self) -> None:
        """Propose or forward the held requests, if there is a leader. Call it if `needs_flush`."""
        raft = self._raw.raft
        if self._may_propose():
            self._propose(self._take_due(raft.uncommitted_bytes, self._in_log(), self.admission.hold))
        elif raft.lead in (NONE, raft.id):
            self.holds.note(Hold.NO_LEADER)
        else:
            sent = [request for request in self._forwarded.values() if request.sent_to == raft.lead]
            size_bytes = sum([request.size_bytes + request.answer_bytes for request in sent])
            for request in self._take_due(size_bytes, sent):
                if request.forwarded:
                    request.answer(self._not_leading())
                else:
                    self._forward(raft.lead, request)

    def before_handover(self) -> None:
        """Propose more than usual if forwarded requests wait, because they can't be forwarded again.
        Gathered renewals go now, too.

        Followers don't wait long for a replaced leader. So the rest is refused, rather than left unknown.
        """

        def hold(work: int, ahead: int, _now_ns: int) -> Hold | None:
            return None if self.admission.apply_ns(ahead + work) <= REPLACED_NS_MAX / 3 else Hold.LOG_BUSY

        self._gathering.end()
        if self._may_propose() and any(request.forwarded or request.only_renews for request in self.held):
            self._propose(self._take_due(self._raw.raft.uncommitted_bytes, self._in_log(), hold))

    def _not_leading(self) -> Rejected:
        known = self._driver.leadership.describe_leader()
        return refused(Code.NO_LEADER, f"node {self._raw.raft.id} does not lead any more; {known}")

    def _may_propose(self) -> bool:
        raft = self._raw.raft
        is_settled = raft.state is Role.LEADER and raft.lead_transferee == NONE
        return is_settled and not raft.raft_log.is_stuck

    def _in_log(self) -> list[Request]:
        """Return the requests that are on their way through the log."""
        # Entries of earlier terms may be gone from the log, and then nothing would end the wait for them.
        term_now, applied_index = self._raw.raft.term, self._driver.applied_index
        return [
            request
            for index, (term, group) in self._proposed.items()
            if term == term_now and index > applied_index
            for request in group
        ]

    def _take_due(
        self,
        size_bytes: int,
        sent: Sequence[Request],
        hold: Callable[[int, int, int], Hold | None] | None = None,
    ) -> list[Request]:
        """Remove the held requests whose turn has come, and return them. `size_bytes` and `sent` are on
        their way already. If nothing is, return at least one, unless all are too late. `hold`: a
        leader's further limit, like `Admission.hold`.

        A request is too late if it has less than twice the time left that the last one took. Those times vary
        widely, so its outcome might be unknown. It must also have waited for more than half of its time, or a
        single stall would refuse fresh writes.
        """
        bytes_max = PROPOSED_BYTES_WITH_LEASES_MAX if self._driver.applied.leases else PROPOSED_BYTES_MAX
        commands_max = self.proposed_commands_max if hold else self.proposed_commands_max // 2
        commands = work = 0
        for each in sent:
            commands += each.commands
            # Admission can't hold renewals back. If they counted, a steady flow would shut out the rest.
            work += 0 if each.only_renews else each.work
        taken: list[Request] = []
        reason, has_promoted = None, False
        now_ns = self._now_ns()
        self.held.promote_overdue(now_ns)
        while (request := self.held.first()) is not None:
            if request.deadline_ns - now_ns < min(2 * self.took_ns, now_ns - request.arrived_ns):
                self._refuse_late(request)
                continue
            if request.is_shortened and hold and self._driver.housekeeping.may_have_long_keys():
                request.answer(refused(Code.NO_LEADER, _MOVING))
                continue
            more_bytes = request.size_bytes + (0 if hold else request.answer_bytes)
            has_many_bytes = size_bytes > max(bytes_max - more_bytes, bytes_max * TRICKLE_FRACTION)
            if hold and more_bytes >= UPLOAD_BYTES_MIN and not has_many_bytes:
                has_many_bytes = any(is_late_behind_upload(each, now_ns) for each in sent)
            has_many_commands = commands and commands + request.commands > commands_max
            # Renewals may exceed the limits, but only twofold, so that reads don't fall behind.
            may_exceed = request.only_renews and commands < 2 * self.proposed_commands_max
            if (has_many_bytes or has_many_commands) and not may_exceed:
                reason = Hold.LOG_BUSY if hold else Hold.FORWARDING
            elif hold and not may_exceed:
                reason = hold(request.work, work, now_ns)
            # Small writes pass a batch that waits for a follower. Once in a turn, because it sorts all anew.
            if reason is Hold.CONTENTION and not has_promoted and self.held.promote(LARGE_WORK):
                reason, has_promoted = None, True
                continue
            if reason is not None:
                break
            taken.append(self.held.pop())
            request.work_ahead, request.bytes_ahead = work, size_bytes
            work += 0 if request.only_renews else request.work
            commands += request.commands
            size_bytes += more_bytes
        self.holds.note(reason)
        return taken

    def _refuse_late(self, request: Request) -> None:
        message = (
            f"{self.held.size_bytes} bytes of writes wait at this node, and this one's turn did not "
            "come in time; write less at once, or give it more time"
        )
        if request.answer_bytes > max(request.size_bytes, LARGE_ANSWER_BYTES):
            message = (
                f"this write would return about {request.answer_bytes:,} bytes, and its turn did not come in"
                " time; make fewer writes at once that return large values, or give it more time"
            )
        request.answer(refused(Code.RESOURCE_EXHAUSTED, message))

    def _propose(self, requests: Sequence[Request]) -> None:
        raft = self._raw.raft
        lease_ms, wall_ms = self._driver.stamps()
        now_ns = self._now_ns()
        if not self.gate.is_open:
            requests = [request for request in requests if self._admit(request)]
        last_index = raft.raft_log.last_index()
        groups = self._entries.fill(requests, raft.term, last_index)
        datas = [
            _encode(Envelope(lease_ms, wall_ms, [each.item for each in group if each.item is not None]))
            for group in groups
        ]
        if not datas:
            return
        try:
            self._raw.propose_entries(datas)  # together, so that they share their messages to the followers
        except ProposalDropped:
            message = "too many bytes wait to be committed at the leader; try again later"
            for request in requests:
                request.answer(refused(Code.RESOURCE_EXHAUSTED, message))
            return
        for request in requests:
            self._note_sent(request, raft.id, now_ns)
        self.gate.left_bytes -= sum(map(len, datas))
        for index, group in enumerate(groups, last_index + 1):
            self._proposed[index] = (raft.term, group)

    def _note_sent(self, request: Request, to: int, now_ns: int) -> None:
        request.item = None
        request.sent_to, request.sent_ns = to, now_ns
        self.holds.wait_seconds.observe_ns(now_ns - request.arrived_ns)

    def _admit(self, request: Request) -> bool:
        """Return whether the gate lets a request through. It may remove some commands of a batch."""
        if request.item is None or request.reply is None:
            return False
        admitted = self.gate.admit(request.item)
        if isinstance(admitted, Fault):
            request.answer(Rejected(admitted, applied_never=True))
            return False
        if admitted.refused:
            request.reply = admitted.reply_through(request.reply)
            request.item, request.commands = admitted.item, admitted.commands
            request.size_bytes = size_of(admitted.item)
        return True

    def propose_own(self, items: Sequence[Item]) -> int | None:
        """Propose an entry that nobody waits for. Return its index; None: there is no room for it now."""
        lease_ms, wall_ms = self._driver.stamps()
        try:
            self._raw.propose(_encode(Envelope(lease_ms, wall_ms, list(items))))
        except ProposalDropped:
            return None
        return self._raw.raft.raft_log.last_index()

    def _forward(self, leader: int, request: Request) -> None:
        timeout_ms = max(1, (request.deadline_ns - self._now_ns()) // 1_000_000)
        if request.item is None:
            raise InvariantError("a request is forwarded a second time")
        forward = Forward(
            next(self._forward_ids),
            timeout_ms,
            request.commands,
            request.item,
            request.txn_operations,
            hash(request.client),
            request.answer_bytes,
            request.basis,
            request.is_shortened,
        )
        if not self._network.send(leader, forward):
            self.held.append(request)
            self.holds.note(Hold.NO_LEADER)
            return
        self._note_sent(request, leader, self._now_ns())
        self.tally.forwarded += 1
        self._forwarded[forward.id] = request

    def applied(self, results: Sequence[EntryResult], *, withheld: str = "") -> None:
        """Answer the requests whose entries were applied. `withheld`: why their results must not be shown."""
        if not self._proposed:
            return
        self._measure(results)
        for entry in results:
            term, requests = self._proposed.pop(entry.index, (0, ()))
            if term == entry.term and withheld:
                for request in requests:
                    request.answer(unknown(f"the write was applied, but its result is not shown: {withheld}"))
            elif term == entry.term:
                for request, result in zip(requests, entry.items, strict=False):
                    request.answer(Executed(entry.index, entry.revision, result))
                for request in requests[len(entry.items) :]:
                    request.answer(unknown("the write was applied, but this node had no room for its answer"))
            elif requests:
                # Another entry was committed at this index, so the one proposed here never will be (log
                # matching).
                message = f"the leader changed before the write was committed (term {term}, now {entry.term})"
                for request in requests:
                    request.answer(refused(Code.NO_LEADER, message))

    def _measure(self, results: Sequence[EntryResult]) -> None:
        """Learn from the times that these entries took."""
        now_ns, applying, work = self._now_ns(), self._driver.world.applier.apply_time, 0
        renewals = 0
        for entry in results:
            term, requests = self._proposed.get(entry.index, (0, ()))
            if term == entry.term and requests:
                self.took_ns = now_ns - requests[0].sent_ns
                self.tally.commit_seconds.observe_ns(self.took_ns)
                self.admission.note_commit(self.took_ns - applying.took_ns, requests[0].work_ahead, now_ns)
                for request in requests:
                    work += request.work
                    renewals += request.work if request.only_renews else 0
        # A fleet's renewals are each a batch of their own, so they would overstate the cost of an operation.
        if 2 * renewals < work:
            self.admission.note_apply(applying, work)
        self.batch_operations = self.admission.batch_operations

    def replied(self, sender: int, reply: ForwardReply) -> None:
        """Take the leader's answer to a forwarded request. Late and repeated answers are ignored."""
        request = self._forwarded.get(reply.id)
        if request is None or request.sent_to != sender:
            return
        del self._forwarded[reply.id]
        if reply.executed is not None:
            self.took_ns = self._now_ns() - request.sent_ns
            self.batch_operations = reply.batch_operations
            # So this node can show the write without asking for the commit index.
            self._raw.note_committed(reply.executed.index, reply.term)
        request.answer(reply.executed or reply.rejected or unknown("the leader sent an empty answer"))

    def skipped_to(self, index: int, reason: str) -> None:
        """Answer *unknown* to the requests up to `index`. Their entries came with a state that was built
        elsewhere, so their results are not known.
        """
        # Requests whose entries were applied here are answered already.
        for skipped in [proposed for proposed in self._proposed if proposed <= index]:
            _, requests = self._proposed.pop(skipped)
            for request in requests:
                request.answer(unknown(reason))

    def link_lost(self, peer: int) -> None:
        """Answer *unknown* to the requests that were forwarded to a peer whose connection broke. They may or
        may not have arrived.
        """
        for forward_id in [key for key, request in self._forwarded.items() if request.sent_to == peer]:
            self._forwarded.pop(forward_id).answer(
                unknown("the connection to the leader was lost after the write was sent")
            )

    def led_by(self, leader: int) -> None:
        """Limit the wait for answers from previous leaders. Such a leader may be dead although its
        connections are still open.
        """
        self.took_ns = 0
        self._gathering.end()
        soon_ns = self._now_ns() + int(REPLACED_NS_MAX * self._driver.timing.stretch)
        for request in self._forwarded.values():
            if request.sent_to != leader and request.deadline_ns > soon_ns:
                request.deadline_ns = soon_ns
                heapq.heappush(self._deadlines, (soon_ns, next(self._sequence), request))
                self._driver.watch_deadlines()

    def expire(self) -> None:
        """Answer the requests that have waited too long."""
        now_ns, deadlines = self._now_ns(), self._deadlines
        # Answered requests go at once, because their deadlines would keep an idle node awake.
        if not deadlines or (deadlines[0][0] > now_ns and deadlines[0][2].reply is not None):
            return
        while deadlines and (deadlines[0][0] <= now_ns or deadlines[0][2].reply is None):
            _, _, request = heapq.heappop(self._deadlines)
            if request.reply is None:
                continue
            if request.sent_to == NONE and self._waits_for_turns():
                if now_ns < request.deadline_ns:
                    # It waits for its turn, not for a leader.
                    again_ns = min(request.deadline_ns, now_ns + self.hold_ns_max)
                    heapq.heappush(self._deadlines, (again_ns, next(self._sequence), request))
                    continue
                self._refuse_late(request)
            elif request.sent_to == NONE:
                known = self._driver.leadership.describe_leader()
                request.answer(refused(Code.NO_LEADER, f"no leader took the write in time; {known}"))
            elif now_ns < request.deadline_ns:
                heapq.heappush(self._deadlines, (request.deadline_ns, next(self._sequence), request))
            elif request.sent_to in (self._raw.raft.id, self._raw.raft.lead):
                self.took_ns = max(self.took_ns, now_ns - request.sent_ns)
                request.answer(unknown("the write was appended, but not committed in time"))
            else:
                request.answer(
                    unknown("the leader that the write was sent to gave no answer, and was replaced")
                )
        self.held.drop_closed()
        if not self.held:
            self.holds.note(None)
        self._forwarded = {
            key: request for key, request in self._forwarded.items() if request.reply is not None
        }

    def last_log_stamp_ms(self) -> int:
        """Return the last lease clock stamp in the log after the applied entries; 0: there is none. The
        search is short, because entries without a stamp (new leaders' first ones and membership changes) come
        singly.
        """
        raft_log = self._driver.raw.raft.raft_log
        for index in range(raft_log.last_index(), self._driver.applied_index, -1):
            try:
                stamp_ms = last_stamp(raft_log.slice(index, index + 1, 0))
            except Damaged as error:
                # This node hands over at once. Until then its clock may be late, which ends no lease early.
                self._driver.handle_damage(error)
                continue
            if stamp_ms is not None:
                return stamp_ms
        return 0

    def installed(self) -> None:
        """Answer *unknown* to all proposed requests, because a snapshot has replaced this node's log. Without
        the log, it can't tell which of their entries were committed.
        """
        outcome = unknown("this node lost leadership, and was sent a snapshot of the state since")
        for _, requests in self._proposed.values():
            for request in requests:
                request.answer(outcome)
        self._proposed.clear()

    def stop(self, reason: str) -> None:
        """Answer all requests, because this node is stopping."""
        self._gathering.end()
        for request in self.held:
            request.answer(refused(Code.NO_LEADER, reason))
        for _, requests in self._proposed.values():
            for request in requests:
                request.answer(unknown(reason))
        for request in self._forwarded.values():
            request.answer(unknown(reason))
        for _, _, request in self._deadlines:
            if request.reply is not None:  # it was being proposed or forwarded when an error occurred
                request.answer(unknown(reason))
        self.held.drop_closed()
        self.holds.note(None)
        self._proposed.clear()
        self._forwarded.clear()
        self._deadlines.clear()
