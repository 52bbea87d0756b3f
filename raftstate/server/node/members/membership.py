"""Handles membership changes on a node: requests for them, and their effects on this node.

A request goes to the leader, which plans it according to its current view (`members.change_rules`) and
proposes it. It is answered when its entry is applied. As with writes (`consensus.requests`), no request is
ever sent twice: a refused one has never happened, and the outcome of one without an answer is unknown.

    submitted ──> held ─┬─ this node leads ──> planned ─┬─> refused, or nothing to do
                        │                               └─> proposed ┬─ its entry is applied ──────> answered
                        │                                            ├─ another has its index ─────> refused
                        │                                            └─ deadline ──────────────────> unknown
                        ├─ another node leads ─> forwarded ┬─ reply ───────────────────────────────> answered
                        │                                  └─ the link is lost, or deadline ───────> unknown
                        └─ no leader, or another change under way, for too long ───────────────────> refused

The leader also promotes learners that have caught up. A node that was removed or replaced halts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count

from raftstate._util.logs import get_logger
from raftstate.server.machine.types import Code, EntryResult, Fault, exhausted, failed_precondition
from raftstate.server.node.applied import AppliedState
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.consensus.driver_part import DriverPart
from raftstate.server.node.consensus.requests import WAIT_NS_MAX
from raftstate.server.node.environment import GoneError
from raftstate.server.node.members.addresses import ANNOUNCE_NS, Addresses
from raftstate.server.node.members.change_rules import View, plan
from raftstate.server.node.members.peer_access import OwnMember, PeerAccess
from raftstate.server.node.peers.messages import (
    ChangeMembers,
    ChangeMembersReply,
    MemberRequest,
    MembersChanged,
    PromoteMember,
    Rejected,
    UpdateMember,
    refused,
    unknown,
)
from raftstate.server.raft.errors import Damaged, ProposalDropped
from raftstate.server.raft.progress import ProgressState
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, ConfChange, ConfChangeV2

log = get_logger("raftstate.node.members.membership")

CHECK_NS = 250_000_000
"""The time between two checks for learners that have caught up. Two checks in a row must agree."""
CAUGHT_UP_CHECKS = 2
LINGER_S = 0.3
"""How long a removed node continues: until the others know that the change is committed, but no longer,
because clients may be waiting for the node.
"""

Answer = Callable[[MembersChanged | Rejected], None]


@dataclass(slots=True, eq=False)
class _Pending:
    """A request and its caller. Times are monotonic."""

    request: MemberRequest
    deadline_ns: int
    hold_until_ns: int
    reply: Answer | None
    forwarded: bool
    knows_users: bool
    """See `TransferLeader`."""
    sent_to: int = NONE
    """The leader to which it was forwarded."""

    def answer(self, outcome: MembersChanged | Rejected) -> None:
        reply, self.reply = self.reply, None
        if reply is not None:
            reply(outcome)


@dataclass(slots=True, eq=False)
class _Proposed:
    """A change proposed by this node, at `index` of its log in `term`."""

    index: int
    term: int
    ids: tuple[int, ...]
    waiting: _Pending | None


class Membership(DriverPart):
    """The membership as handled by one node. Call everything on the driver's thread. Nothing blocks.

    `on_changed`: called when the members or their addresses have changed, so that links must be updated.
    Raises GoneError if the state says that this node is no longer a member.
    """

    def __init__(self, driver: Driver, own: OwnMember, on_changed: Callable[[], None]) -> None:
        self._driver = driver
        self._raw = driver.raw
        self._network = driver.world.network
        self._clock = driver.world.clock
        self._own = own
        self._on_changed = on_changed
        self._held: list[_Pending] = []
        self._proposed: list[_Proposed] = []
        self._forwarded: dict[int, _Pending] = {}
        self._ids = count(self._clock.monotonic_ns())  # a restart must not repeat ids
        self.peer_access = PeerAccess(
            driver, own, self._leave, lambda id, address: self.addresses.reached_at(id, address)
        )
        self._heard_ns: dict[int, int] = {}
        self._caught_up_checks: dict[int, int] = {}
        self._check_due_ns = 0
        self._leaving = False
        self.handlers = {ChangeMembers: self._receive_request, ChangeMembersReply: self._receive_reply}
        self.addresses = Addresses(driver, own, on_changed, self._record)
        driver.add(self)

    # -- requests

    def submit(
        self,
        request: MemberRequest,
        timeout_ns: int,
        reply: Answer,
        *,
        forwarded: ChangeMembers | None = None,
    ) -> None:
        """Request a change of membership. `reply` is called exactly once, at the latest soon after the
        deadline.

        `forwarded`: the message of the node that it came from. It is not forwarded again.
        """
        if not self._driver.running:
            reply(refused(Code.NO_LEADER, "this node is not running"))
            return
        if self._own.alone:
            reply(
                refused(
                    Code.FAILED_PRECONDITION,
                    "this store runs within a program, where no other node can reach it; close it, serve its "
                    "directory with `raftstate serve --data DIR`, and ask again there",
                )
            )
            return
        now_ns = self._clock.monotonic_ns()
        deadline_ns = now_ns + min(timeout_ns, WAIT_NS_MAX)
        hold_until_ns = min(deadline_ns, now_ns + self._driver.requests.hold_ns_max)
        knows_users = self._driver.knows_users if forwarded is None else forwarded.knows_users
        waiting = _Pending(request, deadline_ns, hold_until_ns, reply, forwarded is not None, knows_users)
        self._held.append(waiting)
        self._flush()

    def _flush(self) -> None:
        """Propose or forward waiting requests, if that is possible now."""
        if not self._held:
            return
        raft = self._raw.raft
        if raft.state is Role.LEADER:
            # A joining node receives the current member list, and hears of later changes only once it reaches
            # the leader. So the leader's own new address is recorded first.
            self.addresses.announce()
            while self._held and self._why_not_now() is None:
                self._propose(self._held.pop(0))
        elif raft.lead != NONE:
            held, self._held = self._held, []
            for waiting in held:
                self._forward(raft.lead, waiting)

    def _why_not_now(self) -> Fault | None:
        """Return why the leader can't start a change at the moment."""
        raft = self._raw.raft
        raft_log = raft.raft_log
        if raft.lead_transferee != NONE:
            return Fault(Code.NO_LEADER, "leadership is being handed over; try again in a moment")
        if raft_log.is_stuck:
            return Fault(Code.NO_LEADER, self._driver.leadership.describe_leader())
        try:
            has_committed = raft_log.term_or_zero(raft_log.applied) == raft.term
        except Damaged as error:
            self._driver.handle_damage(error)
            return Fault(
                Code.NO_LEADER, "the leader's log is damaged, and being mended; try again in a moment"
            )
        if not has_committed:
            # Ongaro 2015: before that, an earlier leader's change could still be committed concurrently with
            # this one.
            return Fault(
                Code.NO_LEADER,
                f"node {raft.id} leads term {raft.term}, but has not committed an entry of it yet; try again "
                "in a moment, and if that does not help, bring more voters back",
            )
        if raft.pending_conf_index > raft_log.applied or raft.tracker.config.joint:
            return failed_precondition(
                "another membership change is under way, and only one can run at a time; try again when it"
                " is done",
            )
        return None

    def _propose(self, waiting: _Pending) -> None:
        # Updates are accepted from any node, because nodes send them by themselves.
        if (
            self._driver.knows_users
            and not waiting.knows_users
            and not isinstance(waiting.request, UpdateMember)
        ):
            message = (
                "the node that was asked was behind, and did not know the cluster's users yet; ask again"
            )
            waiting.answer(refused(Code.NO_LEADER, message))
            return
        outcome = self._begin(waiting.request, waiting)
        if isinstance(outcome, Fault):
            waiting.answer(Rejected(outcome, applied_never=True))

    def _begin(self, request: MemberRequest, waiting: _Pending | None) -> Fault | None:
        """Plan and propose a change. None: it is in progress, or there was nothing to do."""
        planned = plan(self._view(), request)
        if isinstance(planned, Fault):
            return planned
        if planned.change is None:
            if waiting is not None:
                waiting.answer(self._changed(self._driver.applied_index, planned.ids, already=True))
            return None
        raft = self._raw.raft
        try:
            self._raw.propose_conf_change(planned.change)
        except ProposalDropped as error:
            return exhausted(f"the leader has no room for it now: {error}; try again later")
        index = raft.raft_log.last_index()
        if raft.pending_conf_index != index:
            # The core has replaced it by an empty entry, because it never allows two changes at once.
            return failed_precondition("another membership change is under way; try again")
        log.info("membership change proposed", index=index, request=repr(request))
        self._proposed.append(_Proposed(index, raft.term, planned.ids, waiting))
        self._driver.schedule_turn()
        return None

    def _forward(self, leader: int, waiting: _Pending) -> None:
        raft = self._raw.raft
        if waiting.forwarded:
            message = f"node {raft.id} does not lead; {self._driver.leadership.describe_leader()}"
            waiting.answer(refused(Code.NO_LEADER, message))
            return
        if self._driver.upkeep.version_of(leader):
            timeout_ms = max(1, (waiting.deadline_ns - self._clock.monotonic_ns()) // 1_000_000)
            id = next(self._ids)
            if self._network.send(
                leader, ChangeMembers(id, timeout_ms, waiting.request, waiting.knows_users)
            ):
                waiting.sent_to = leader
                self._forwarded[id] = waiting
                return
        self._held.append(waiting)

    def _receive_request(self, sender: int, body: ChangeMembers) -> None:
        def reply(outcome: MembersChanged | Rejected) -> None:
            if isinstance(outcome, Rejected):
                self._network.send(sender, ChangeMembersReply(body.id, rejected=outcome))
            else:
                self._network.send(sender, ChangeMembersReply(body.id, changed=outcome))

        if self._raw.raft.state is not Role.LEADER:
            message = f"node {self._own.node_id} does not lead; {self._driver.leadership.describe_leader()}"
            reply(refused(Code.NO_LEADER, message))
            return
        self.submit(body.request, body.timeout_ms * 1_000_000, reply, forwarded=body)

    def _receive_reply(self, sender: int, body: ChangeMembersReply) -> None:
        waiting = self._forwarded.get(body.id)
        if waiting is None or waiting.sent_to != sender:
            return
        del self._forwarded[body.id]
        waiting.answer(body.changed or body.rejected or unknown("the leader sent an empty answer"))

    def _changed(self, index: int, ids: tuple[int, ...], *, already: bool = False) -> MembersChanged:
        return MembersChanged(index, list(self._driver.applied.members), list(ids), already)

    def _resolve(self) -> None:
        """Answer the requests whose proposals are decided now."""
        raft_log = self._raw.raft.raft_log
        applied = self._driver.applied
        for proposed in list(self._proposed):
            if proposed.index > self._driver.applied_index:
                continue
            term = raft_log.term_or_zero(proposed.index)
            waiting = proposed.waiting
            leaves_joint = bool(applied.conf_state.voters_outgoing) and term == proposed.term
            if leaves_joint and waiting is not None and self._clock.monotonic_ns() < waiting.deadline_ns:
                continue  # the caller wants to see the result, but not for ever
            self._proposed.remove(proposed)
            if waiting is None:
                continue
            if term == proposed.term:
                waiting.answer(self._changed(proposed.index, proposed.ids))
            elif term:
                message = (
                    f"the leader changed before the change was committed (term {proposed.term}, now {term})"
                )
                waiting.answer(refused(Code.NO_LEADER, message))
            else:
                waiting.answer(
                    unknown("the change left the log before this node could see whether it was committed")
                )

    def _expire(self) -> None:
        now_ns = self._clock.monotonic_ns()
        for waiting in [each for each in self._held if each.hold_until_ns <= now_ns]:
            fault = self._why_not_now() if self._raw.raft.state is Role.LEADER else None
            self._held.remove(waiting)
            if fault is None:
                message = f"no leader took the change in time; {self._driver.leadership.describe_leader()}"
                fault = Fault(Code.NO_LEADER, message)
            waiting.answer(Rejected(fault, applied_never=True))
        for id in [id for id, each in self._forwarded.items() if each.deadline_ns <= now_ns]:
            self._forwarded.pop(id).answer(unknown("the leader was asked, and did not answer in time"))
        for proposed in self._proposed:
            if proposed.waiting is not None and proposed.waiting.deadline_ns <= now_ns:
                proposed.waiting.answer(
                    unknown("the change was appended to the log, but not committed in time")
                )

    # -- notifications from the driver

    def applied(self, results: Sequence[EntryResult]) -> None:
        """See `DriverPart.applied`."""
        self.peer_access.identity.applied()

    def ticked(self) -> None:
        """See `DriverPart.ticked`."""
        self.peer_access.identity.ticked()
        self._note_heard()
        if self._proposed:
            self._resolve()
        if self._held or self._forwarded or self._proposed:
            self._expire()
            self._flush()
        now_ns = self._clock.monotonic_ns()
        if self._raw.raft.state is Role.LEADER:
            if now_ns >= self._check_due_ns:
                self._check_due_ns = now_ns + CHECK_NS
                self._check_promotions()
        else:
            self._caught_up_checks.clear()

    def link_lost(self, peer: int) -> None:
        """See `DriverPart.link_lost`."""
        for id in [id for id, waiting in self._forwarded.items() if waiting.sent_to == peer]:
            self._forwarded.pop(id).answer(
                unknown("the connection to the leader was lost after the change was sent")
            )

    def stopped(self, reason: str) -> None:
        """See `DriverPart.stopped`."""
        held, self._held = self._held, []
        for waiting in held:
            waiting.answer(refused(Code.NO_LEADER, reason))
        proposed, self._proposed = self._proposed, []
        forwarded, self._forwarded = self._forwarded, {}
        callers = [change.waiting for change in proposed if change.waiting is not None]
        for waiting in (*callers, *forwarded.values()):
            waiting.answer(unknown(reason))

    def configuration_changed(self, change: ConfChange | ConfChangeV2) -> None:
        """See `DriverPart.configuration_changed`.

        This forgets what a member promised under an earlier incarnation, before the new configuration can
        count it.
        """
        for id in self.peer_access.configuration_changed(change):
            progress = self._raw.raft.tracker.progress.get(id)
            if progress is not None and progress.is_learner:
                self._raw.restart_progress(id)
            self._heard_ns.pop(id, None)

    def members_changed(self, before: AppliedState) -> None:
        """See `DriverPart.members_changed`."""
        applied = self._driver.applied
        self.peer_access.applied(applied)
        self._on_changed()
        self._resolve()
        lead = self._raw.raft.lead
        if before.member(lead) is not None and applied.member(lead) is None:
            # The leader has removed itself and stepped down.
            self._driver.leadership.leader_gone()
        reason = self.peer_access.why_gone()
        if reason:
            self._leave(reason)

    def _leave(self, reason: str) -> None:
        """Halt after a moment, so that committed entries are first applied and answered here, and the other
        nodes hear of the change.
        """
        if not self._leaving:
            self._leaving = True
            log.warning("no member any more", node=self._own.node_id, reason=reason)
            self._driver.health.limit("membership", reason, may_lead=False)
            self._driver.retire(reason)
            linger_s = LINGER_S * self._driver.timing.stretch
            self._clock.call_later(linger_s, lambda: self._driver.halt(GoneError(reason)))

    # -- the leader's own changes

    def _view(self) -> View:
        self._note_heard()
        raft = self._raw.raft
        applied = self._driver.applied
        heard_after_ns = self._clock.monotonic_ns() - self._driver.timing.election_timeout_ms * 1_000_000
        progress = dict(raft.tracker.visit())
        return View(
            own_id=raft.id,
            conf_state=applied.conf_state,
            members=applied.members,
            last_member_id=applied.last_member_id,
            commit_index=raft.raft_log.committed,
            match={id: each.match for id, each in progress.items()},
            healthy=frozenset(
                id
                for id in progress
                if id == raft.id or self._heard_ns.get(id, heard_after_ns) > heard_after_ns
            ),
            replicating=frozenset(
                id for id, each in progress.items() if each.state is ProgressState.REPLICATE
            ),
            moved=self.addresses.present(),
        )

    def _note_heard(self) -> None:
        """Record which members were heard from. The core resets this after each election timeout, and right
        after that nobody seems to be there.
        """
        raft = self._raw.raft
        if raft.state is not Role.LEADER:
            self._heard_ns.clear()
            return
        now_ns = self._clock.monotonic_ns()
        for id, progress in raft.tracker.progress.items():
            # The core assumes that a newly added member answers.
            if progress.recent_active and (progress.match or not progress.is_learner):
                self._heard_ns[id] = now_ns

    def _check_promotions(self) -> None:
        if self._why_not_now() is not None:
            return
        view = self._view()
        ready = {
            member.id: member
            for member in view.members
            if member.learner
            and member.promote
            and not isinstance(plan(view, PromoteMember(member.name)), Fault)
        }
        self._caught_up_checks = {id: self._caught_up_checks.get(id, 0) + 1 for id in ready}
        for id, member in ready.items():
            if self._caught_up_checks[id] >= CAUGHT_UP_CHECKS:
                self._begin(PromoteMember(member.name), None)
                return  # one change at a time

    def _record(self, update: UpdateMember) -> None:
        """Record a member's addresses, or ask the leader to. They are announced again."""
        if self._raw.raft.state is not Role.LEADER:
            self.submit(update, ANNOUNCE_NS, lambda _outcome: None)
        elif self._why_not_now() is None:
            fault = self._begin(update, None)
            if fault is not None:
                log.warning("addresses not taken over", node=update.id, reason=fault.message)
