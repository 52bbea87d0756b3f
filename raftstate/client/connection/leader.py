"""Searches for the node that gets a client's writes. `choice` says which one will do.

A light client asks one node after the other, and stops at the first that hears a leader or expects one. A
busy client asks all at once. A node counts as the leader if it claims to lead in a term that is not lower
than any seen, so a deposed leader that has not noticed yet is not believed twice. If other nodes hear a
leader that can't be reached from here, one of them will do.

No node is used before the `Discovery` of the cluster, even if the user has given its id, because a member
started without its disk has the same id.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterable

from typing_extensions import override

from raftstate._util.logs import get_logger
from raftstate._util.tasks import mark_error_seen
from raftstate.client.connection.backoff import OUTAGE_FRACTION, SLOW_S_MAX, backoff_s, jitter
from raftstate.client.connection.balancers import SILENT_S
from raftstate.client.connection.choice import AT_FOLLOWER, AT_LEADER, SEARCHING, SETTLED, News
from raftstate.client.connection.discovery import MOMENT_S, Discovery
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.known_nodes import KnownNodes
from raftstate.client.connection.status_calls import (
    ANSWER_S_MAX,
    OVERLOADED_S_MAX,
    Status,
    StatusCalls,
    describe_role,
    election_left_s,
    hears_leader,
    leader_address,
)
from raftstate.client.connection.transport import Transport, has_tls
from raftstate.pb.v1 import cluster_pb2
from raftstate.protocol.waiting import wait_for_event

_ASK_S_MIN = 0.5
"""How long a search waits for a node's status. The time doubles while no node answers, because a distant
cluster is not a dead one.
"""

_DOWN_PAUSE_S_MAX = 0.8
"""The longest pause between two searches while all nodes are down. A node takes longer to start."""

_FOREIGN_S = 3.0
"""How long a balancer may lead only to another cluster before that is an error."""

_TURN_S = 2.0
"""A light client asks the next node after this time. It waits longer if answers were slow. A node that meets
a crowd is slow for a while, and a new connection would give the next one more work, too. A start without TLS
is cheap, and waits only for `_ASK_S_MIN`.
"""
_TURN_FRACTION = 0.4
"""It asks the next node after this part of its caller's remaining time, if that is sooner."""

_HURRY_S = 2.0
"""A call with at most this timeout goes to the leader, unless recent answers were so slow that it may only be
the rest of a longer one.
"""

LATE_S = 0.1
"""If a timer is this late, the event loop was blocked, for example because it has begun tens of thousands of
calls. It could neither send nor receive, so it gets some time to catch up before calls time out.
"""

log = get_logger("raftstate.client")


class LeaderTracker(KnownNodes):
    """Finds a client's node. For the arguments, see `KnownNodes`."""

    def __init__(self, endpoints: tuple[str, ...], transport: Transport, cluster_id: int = 0) -> None:
        super().__init__(endpoints, transport, cluster_id, lambda address: self._calls.ask_again(address))
        self._calls: StatusCalls = StatusCalls(
            self._ask_for_role, lambda: self.choice.node, self.latency, keeps_open=self.is_cluster
        )
        self._discovery = Discovery(endpoints, self._foreign.keys())
        self._round: asyncio.Task[str | None] | None = None
        self._ask_s = _ASK_S_MIN
        self._searching_since = math.inf
        self._deadline = math.inf
        self._election_ends_at = math.inf
        """Until when a light client waits at a node that hears no leader; infinite: none has said so."""
        self._next_round_at = 0.0
        self._is_closed = asyncio.Event()
        self._moves = 0
        self.on_move: Callable[[], None] = lambda: None
        """Called when a status has given the client another node, before or after the end of a search."""

    def note_call(self, now: float, timeout_s: float) -> None:
        """Count a write or a linearizable read of the program. It may move the client, now or later."""
        choice = self.choice
        is_hurried = timeout_s <= _HURRY_S and (
            choice.state is AT_LEADER or self.latency.extend(0) < SLOW_S_MAX
        )
        if is_hurried or choice.is_far:
            choice.need_leader(now)
        if choice.note_call(now) and not self._is_closed.is_set():
            self._begin_round()

    @override
    def ask_other_members(self) -> None:
        is_open = self._is_discovered and not self._is_closed.is_set()
        if is_open and not self._reached.issuperset(self._learned):
            self._begin_round()

    async def locate(self, deadline: float = math.inf) -> str | None:
        """Search once. Return the address for writes; None: no leader is known at the moment.

        `deadline`: the caller's, of the loop's clock. It only makes the search ask further nodes sooner.

        Concurrent callers share a round. Raises `WrongClusterError` if the user's addresses belong to several
        clusters before this client has chosen one, or all to other clusters than this client's.
        """
        self._deadline = min(self._deadline, deadline)
        return await asyncio.shield(self._begin_round())

    def _begin_round(self) -> asyncio.Task[str | None]:
        """Return the round that is under way, or a new one."""
        # A finished round may still be stored here. Waiting for it would not let any other task run, not even
        # the one that removes it, and its result may be outdated.
        if self._round is None or self._round.done():
            self._round = asyncio.create_task(self._search())
            self._round.add_done_callback(self._round_done)
        return self._round

    async def find(self, deadline: float, timeout_s: float) -> str:
        """Return the address for writes. Keep asking until `deadline` (of the loop's clock).

        Then it raises `NoLeaderError`. Raises `WrongClusterError` like `locate`.
        """
        return await self._locate_until(lambda: self.choice.node, deadline, timeout_s)

    async def find_home(self, deadline: float, timeout_s: float) -> str:
        """Return `home`, and search for it like `find` if necessary."""
        return await self._locate_until(lambda: self.home, deadline, timeout_s)

    async def _locate_until(self, known: Callable[[], str | None], deadline: float, timeout_s: float) -> str:
        loop = asyncio.get_running_loop()
        attempt = 0
        while (address := known()) is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    if await self.locate(deadline) is None and known() is None:
                        await asyncio.sleep(backoff_s(attempt))
            attempt += 1
            if known() is None and loop.time() >= deadline:
                raise self.no_leader(timeout_s, "nothing was sent")
        return address

    async def is_heard_by_another(self, leader: str, term: int) -> bool:
        """Ask one other node. Return whether it hears this leader, and the term is still this one."""
        others = [address for address in self.endpoints if address != leader]
        if not self.is_cluster or not others or term != self.term:
            return False
        reply = await self._try_status(random.choice([it for it in others if it in self._node_ids] or others))
        if reply is None or not reply.header.term == self.term == term:
            return False
        return hears_leader(reply) and reply.leader_id == self._node_ids.get(leader)

    async def still_serves(self, address: str, timeout_s: float) -> bool:
        """Return whether a node that accepted writes reports within this time that it leads or hears a
        leader.
        """
        try:
            news = self._news(await self.ask(address, timeout_s))
        except RpcFailure:
            return False
        if news is not None:
            self.choice.move(AT_LEADER if news is News.LEADS else SETTLED, address)
        return news is not None

    async def replace(self, address: str, wait_s: float, *, has_failed: bool) -> bool:
        """Move from a node to the first other one that leads or hears a leader. False: there is none.

        `wait_s`: how long each gets before the next is asked. `has_failed`: it is worth a new connection to
        the same address, if that may be a balancer.
        """
        choice = self.choice
        node_id = self._node_ids.get(address)

        def is_better(reply: Status) -> bool:
            return reply.header.node_id != node_id and self._news(reply) is not None

        others = choice.after(address, self.endpoints)
        if has_failed and self.balancers.leave(address):
            others.append(address)
        others += [other for other in choice.after(address, self._learned) if other not in others]
        for other, reply in (await self._ask_in_turn(others, wait_s, is_better)).items():
            if reply is not None and is_better(reply):
                choice.move(AT_LEADER if self._news(reply) is News.LEADS else AT_FOLLOWER, other)
                return True
        return False

    async def has_answered(self, address: str) -> bool:
        """Return whether a node is worth a stream. A new one is asked first; searches share that call.

        Raises `UnauthenticatedError`.
        """
        if address in self._node_ids or not self.is_cluster or self.balancers.may_be_balancer(address):
            return True
        if await self._calls.status(address, _TURN_S + self.latency.extend(0)) is not None:
            return True
        self.raise_refusal()
        return False

    async def status(self, address: str, wait_s: float) -> Status | None:
        """Return a node's status; None: it has given none within this time. The call stays open."""
        return await self._calls.status(address, wait_s)

    @override
    async def close(self) -> None:
        """Wait for the current round. Closing the transport ends it."""
        self._is_closed.set()
        await super().close()
        if self._round is not None:
            await asyncio.wait([self._round])
        await self._calls.close()

    async def _search(self) -> str | None:
        """Run one round. If rounds fail for longer than an election, try other nodes behind a balancer."""
        loop = asyncio.get_running_loop()
        self._searching_since = min(self._searching_since, loop.time())
        has_failed = self.choice.node is None
        await self._ask_nodes()
        found = self.choice.node
        if found is not None:
            self._searching_since = math.inf
            self._election_ends_at = math.inf
            if has_failed:
                self.close_unused()
            if has_failed and self.balancers.should_skip_turn(found):
                await self._calls.status(found, MOMENT_S)
        elif loop.time() >= self._searching_since + self.latency.extend(SILENT_S):
            for address in self._user_addresses:
                if self.balancers.leave(address):
                    self._searching_since = math.inf
        return found

    async def _ask_nodes(self) -> None:
        loop = asyncio.get_running_loop()
        choice = self.choice
        replies: dict[str, Status | None] = {}
        began = loop.time()
        turn_s = min(_TURN_S, max(MOMENT_S, _TURN_FRACTION * (self._deadline - began)))
        self._deadline = math.inf
        if self._election_ends_at < math.inf:
            self._election_ends_at = min(self._election_ends_at, began + turn_s)
        if began < self._next_round_at and self._down_since < math.inf:
            await wait_for_event(self._is_closed, self._next_round_at - began)
            began = self._next_round_at
        if not self._is_discovered:
            replies |= await self._discover(turn_s if has_tls(self._transport) else min(turn_s, _ASK_S_MIN))
            if choice.node or not self._is_discovered:
                return
        elif choice.node is None and not choice.is_busy(began):
            home = choice.home
            wait_s = min(turn_s, _ASK_S_MIN) if self.balancers.are_possible else turn_s
            wait_s += self.latency.extend(0)
            addresses = sorted([home, *choice.after(home, self.endpoints)], key=self._calls.is_silent)
            replies = await self._ask_in_turn(addresses, wait_s, self._is_enough)
            if any(replies.values()) and not replies.get(home) and choice.node != home:
                self.forget(home)
        if choice.is_busy(began) or not any(map(self._is_enough, filter(None, replies.values()))):
            await self._ask_all(replies, began)

    def _is_enough(self, _reply: Status) -> bool:
        """Return whether a light client has its node. During an election, the others know no more."""
        is_election = asyncio.get_running_loop().time() < self._election_ends_at < math.inf
        return self.choice.node is not None or is_election

    async def _discover(self, turn_s: float) -> dict[str, Status]:
        """Find out which cluster this is, if that is already possible. Return the nodes' answers.

        Raises `WrongClusterError`.
        """
        choice = self.choice
        first = {}
        if len(self._user_addresses) > 1 and not choice.is_busy(asyncio.get_running_loop().time()):
            addresses = choice.home, *choice.after(choice.home, self._user_addresses)
            first = await self._ask_in_turn(addresses, turn_s, lambda _: True)
        replies, is_trusted = await self._discovery.ask(self._try_status, first)
        if not replies:
            self.raise_refusal()
            self.raise_for(self._user_addresses)
        if not is_trusted:
            self._ask_s = min(ANSWER_S_MAX, self._ask_s * 2)
            for address in replies:
                self.note_failure(
                    address, "is the only node that answers, and may be a new cluster: waiting for the others"
                )
            return replies
        self._is_discovered = True
        log.debug("cluster found", nodes=",".join(replies))
        newest_first = sorted(replies.items(), key=lambda each: -each[1].header.applied_index)
        for address, reply in newest_first:
            self.cluster_id = reply.header.cluster_id
            self._learn(address, reply)
        while choice.home not in replies and choice.home in self._user_addresses:
            self.forget(choice.home)
        for address in sorted(replies, key=lambda address: address != choice.home):
            self._offer(address, replies[address])
        return replies

    async def _ask_in_turn(
        self, addresses: Iterable[str], wait_s: float, is_enough: Callable[[Status], bool]
    ) -> dict[str, Status | None]:
        """Ask the next node after a failure, a useless answer or this time. Return the answers so far."""
        pending: dict[asyncio.Task[Status | None], str] = {}
        replies: dict[str, Status | None] = {}
        try:
            for address in addresses:
                pending[asyncio.create_task(self._calls.status(address, OVERLOADED_S_MAX))] = address
                done, _ = await asyncio.wait(pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                replies |= {pending.pop(task): task.result() for task in list(pending) if task in done}
                if any(map(is_enough, filter(None, replies.values()))):
                    break
                if not done:
                    wait_s /= 4  # so that many silent addresses don't use up the caller's time
        finally:
            for task in pending:
                task.cancel()
        return replies

    async def _ask_all(self, replies: dict[str, Status | None], began: float) -> None:
        """Ask every endpoint that is not in `replies`, and the leader that they name, until one will do, all
        have answered, or most know no leader.
        """
        choice = self.choice

        async def status_of(address: str) -> Status | None:
            return replies[address] if address in replies else await self._try_status(address)

        asked = set(self.all_addresses)
        pending = {asyncio.create_task(status_of(address)): address for address in sorted(asked)}
        followers: list[tuple[int, str]] = []
        voters: set[int] = set()
        leaderless: set[int] = set()  # of the voters, because learners elect nobody
        answered = False
        moves = self._moves
        try:
            while pending:
                # While a dead leader is still being asked, the other nodes may elect a new one, so ask again
                # soon.
                has_no_leader = not followers and 2 * len(leaderless) > len(voters)
                # The members behind a balancer are often behind a silent firewall, too.
                has_balancer = self.balancers.are_known if followers else self.balancers.are_possible
                are_hidden = has_balancer and set(pending.values()).isdisjoint(self.endpoints)
                wait_s = MOMENT_S if has_no_leader or are_hidden else None
                done, _ = await asyncio.wait(pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                for task in [each for each in pending if each in done]:
                    address = pending.pop(task)
                    reply = task.result()
                    if reply is None:
                        continue
                    answered = True
                    if self._moves != moves and choice.state is AT_FOLLOWER:
                        return
                    if self._news(reply) is News.LEADS:
                        choice.move(AT_LEADER, address)
                        return
                    leader = leader_address(reply)
                    if hears_leader(reply):
                        followers.append((reply.header.term, address))
                    else:
                        voters = {member.id for member in reply.members if not member.learner}
                        leaderless |= voters & {reply.header.node_id}
                    # The leader named by the answer, and nodes that this client has not heard from before.
                    for other in sorted({leader, *self._learned} - asked - {""}):
                        asked.add(other)
                        pending[asyncio.create_task(self._try_status(other))] = other
        finally:
            for task in pending:
                task.cancel()
            self._ask_s = _ASK_S_MIN if answered else min(ANSWER_S_MAX, self._ask_s * 2)
        if not answered:
            self._note_all_down(began)
            self.raise_refusal()
            # Behind a balancer, a single node may have begun anew, and the next connection may reach another.
            if began > self._down_since + _FOREIGN_S or not any(
                map(self.balancers.may_be_balancer, self._foreign)
            ):
                self.raise_for(self._user_addresses)
        forwarders = [address for term, address in followers if term >= self.term]
        if choice.node is None or self._moves == moves:  # else a held call has named one
            forwarder = choice.node if choice.node in forwarders else next(iter(forwarders), None)
            choice.move(SEARCHING if forwarder is None else SETTLED, forwarder)

    def _note_all_down(self, asked_at: float) -> None:
        self._election_ends_at = math.inf
        if self.is_cluster:
            self._down_since = min(self._down_since, asked_at)
            pause_s = min(_DOWN_PAUSE_S_MAX, OUTAGE_FRACTION * (asked_at - self._down_since))
            self._next_round_at = asked_at + jitter(pause_s)

    async def _try_status(self, address: str) -> Status | None:
        # Short rounds let a search leave a silent node behind a balancer. The call stays open meanwhile.
        is_short = self.balancers.are_possible and self._is_discovered
        return await self._calls.status(address, _ASK_S_MIN if is_short else self._ask_s)

    async def _ask_for_role(self, address: str, timeout_s: float, wait_for_leader_ms: int) -> Status:
        reply = await self.ask(address, timeout_s, wait_for_leader_ms)
        self._last_outcome[address] = describe_role(reply, self.term)
        if self._is_discovered:  # the search may have ended without this answer
            self._offer(address, reply)
        ends_at = min(self._election_ends_at, asyncio.get_running_loop().time() + election_left_s(reply))
        self._election_ends_at = ends_at if self.choice.node is None else math.inf
        return reply

    def _offer(self, address: str, reply: Status) -> None:
        """Tell the `choice` what a status says."""
        news = self._news(reply)
        node = self.choice.node
        if news is None:
            return
        is_alias = node is not None and self._node_ids.get(node) == reply.header.node_id
        self.hear(node if node and is_alias else address, news)
        if self.choice.node != node:
            self._moves += 1
            self.on_move()

    def _news(self, reply: Status) -> News | None:
        """Return how a node can serve writes; None: it can't."""
        if reply.header.term < self.term:
            return None
        if reply.role == cluster_pb2.ROLE_LEADER:
            return News.LEADS
        return News.FORWARDS if hears_leader(reply) and not reply.no_room else None

    def _round_done(self, task: asyncio.Task[str | None]) -> None:
        if self._round is task:
            self._round = None
        mark_error_seen(task)
