"""Finds the leader of a client's cluster.

The tracker asks all nodes for their status at once. A node counts as the leader if it claims to lead in a
term that is not lower than any seen, so a deposed leader that has not noticed yet is not believed twice. If
other nodes hear a leader that can't be reached from here, one of them will do, because every node forwards
writes. A tracker belongs to one event loop.

Nodes come and go, and one day all nodes named by the user may be gone. So the tracker learns the members'
addresses from every status, and asks for one when a reply shows that they have changed. The user's own
addresses stay in any case: the nodes may not know these names. A learned address may be unreachable from
here, so it is only used if everything else is silent, or after it has answered. One of the user's
addresses may lead to several nodes; see `balancers`.

No node is used before the `Discovery` of the cluster, even if the user has given its id, because a member
started without its disk has the same id. The id never changes afterwards, and nodes of other clusters count
as nodes that don't answer. An error is only raised if all of the user's addresses belong to other clusters
and no other node answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterable, Sequence

from raftstate._util.logs import get_logger
from raftstate.client.connection.backoff import OUTAGE_PART, Latency, backoff_s, jitter
from raftstate.client.connection.balancers import SILENT_S, Balancers
from raftstate.client.connection.discovery import MOMENT_S, Discovery
from raftstate.client.connection.engine import CLUSTER, POSTGRES, SQLITE, engine_of
from raftstate.client.connection.errors import RpcFailure, StatusCode, TlsFailure
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.status_calls import (
    ANSWER_S_MAX,
    Status,
    StatusCalls,
    describe_role,
    hears_leader,
    leader_address,
    mark_error_seen,
)
from raftstate.client.connection.transport import Transport
from raftstate.client.connection.url import URL_DEFAULT
from raftstate.errors import ConfigError, NoLeaderError, RaftstateError, WrongClusterError
from raftstate.pb.v1 import cluster_pb2, common_pb2
from raftstate.protocol.waiting import wait_for_event

_ASK_S_MIN = 0.5
"""How long a search waits for a node's status. The time doubles while no node answers, because a distant
cluster is not a dead one.
"""

_DOWN_PAUSE_S_MAX = 0.8
"""The longest pause between two searches while all nodes are down. A node takes longer to start."""

_FOREIGN_S = 3.0
"""How long a balancer may lead only to another cluster before that is an error."""

_LOST_DATA = "leads, but lacks what this client has seen: it was started without its disk, as a new cluster"

REFRESH_S = 10.0
"""How old the member list may get while replies arrive. Replacing all nodes of a cluster takes longer."""
UNCHANGED_S = 1_200.0
"""The same while replies show no change. gRPC closes a connection after 30 minutes without a call. The node
would then no longer count this client, and might give its place to another one.
"""

LATE_S = 0.1
"""If a timer is this late, the event loop was blocked, for example because it has begun tens of thousands of
calls. It could neither send nor receive, so it gets some time to catch up before calls time out.
"""

log = get_logger("raftstate.client")


class LeaderTracker:
    """Knows the nodes and, if possible, the leader.

    endpoints: the user's addresses. cluster_id: the cluster's id, if the user has given it; 0: unknown.
    """

    def __init__(self, endpoints: tuple[str, ...], transport: Transport, cluster_id: int = 0) -> None:
        self._user_addresses = endpoints
        self._checks_index = engine_of(endpoints) is not POSTGRES
        """Off for PostgreSQL: that engine notices lost commits itself, and its URL may allow them."""
        self._foreign: dict[str, int] = {}
        """Addresses whose last answer came from another cluster, with that cluster's id."""
        self._untrusted: dict[str, str] = {}
        """Addresses that could not be reached with TLS at the last attempt, with the reason."""
        self._refused: dict[str, RpcFailure] = {}
        """Addresses whose node refused the client's token at the last attempt."""
        self._discovery = Discovery(endpoints, self._foreign.keys())
        self._is_discovered = False
        self._learned: tuple[str, ...] = ()
        """The members' addresses besides the user's."""
        self._learned_index = 0
        self.members_checksum = 0
        """From the status that the members were learned from; 0: its node runs 0.5.0 or older."""
        self._reached: set[str] = set()
        """Learned addresses that have answered."""
        self._node_ids: dict[str, int] = {}
        """The node that last answered at each address. The nodes may not know the user's names for them."""
        self._refresh_due = self._unchanged_due = 0.0
        self._refresh: asyncio.Task[None] | None = None
        self.cluster_id = cluster_id
        self.birth = 0
        """A random number that distinguishes clusters with the same id; 0: not known yet."""
        self.applied_index = 0
        """The highest applied index in any reply. A node that has applied as much returns nothing older than
        this client has seen.
        """
        self.leader: str | None = None
        self.term = 0
        self._transport = transport
        self._home = random.choice(endpoints)
        self._failed_homes: set[str] = set()
        self._last_outcome: dict[str, str] = {}
        self._round: asyncio.Task[str | None] | None = None
        self._ask_s = _ASK_S_MIN
        self._down_since = math.inf
        self._next_round_at = 0.0
        self._is_closed = asyncio.Event()
        self._leaders_found = 0
        self.on_leader: Callable[[], None] = lambda: None
        """Called when a node has said that it leads, which may be before or after the end of a search."""
        self.latency = Latency()
        self.is_cluster = engine_of(endpoints) is CLUSTER
        self._searching_since = math.inf
        self._calls = StatusCalls(
            self._ask_for_role, lambda: self.leader, self.latency, keeps_open=self.is_cluster
        )
        self.balancers = Balancers(endpoints if self.is_cluster else (), transport, self._calls.ask_again)
        self.advice = ""
        """The advice of the last status request, if it failed. Timeout errors include it."""

    # ---- what is known

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The usable addresses: the user's, and those of members that have answered."""
        return (*self._user_addresses, *(address for address in self._learned if address in self._reached))

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """The user's addresses, and those of all members, even if they have never answered."""
        return (*self._user_addresses, *self._learned)

    @property
    def home(self) -> str | None:
        """The endpoint for reads that need no leader. It stays the same while it answers, so that reads don't
        go back in time. None: call `locate` first, to find a node of this cluster.
        """
        return None if not self._is_discovered or self._home in self._foreign else self._home

    def adopt(self, other: LeaderTracker) -> None:
        """Keep to the cluster that the client has found on another event loop, and to what it has seen."""
        self.cluster_id = self.cluster_id or other.cluster_id
        self.birth = self.birth or other.birth
        self.applied_index = max(self.applied_index, other.applied_index)

    def set_home(self, address: str) -> bool:
        """Make an endpoint `home`. Return False, with nothing done, if it is unknown."""
        if address not in self.endpoints:
            return False
        self._home = address
        return True

    def observe(self, address: str, header: common_pb2.ResponseHeader, *, seen_index: int = 0) -> None:
        """Learn from a reply. Raises `RpcFailure` if it comes from another cluster.

        `seen_index`: for answers that only the leader can give: `applied_index` from before the question. An
        answer from an older state is refused, because that leader may have lost its data.
        """
        is_other = self.birth != header.birth and 0 not in (self.birth, header.birth)
        if header.cluster_id not in (0, self.cluster_id) or is_other:
            self._foreign[address] = header.cluster_id
            self.balancers.leave(address)
            self.forget(address)
            failure = RpcFailure(
                address, StatusCode.UNAVAILABLE, other_cluster_text(header.cluster_id, self.cluster_id), None
            )
            self.note_failure(address, failure.text)
            raise failure
        self._foreign.pop(address, None)
        self.balancers.note_answer(address, header.node_id)
        if header.applied_index < seen_index and self._checks_index:
            self.balancers.leave(address)
            self.note_failure(address, _LOST_DATA)
            raise RpcFailure(address, StatusCode.UNAVAILABLE, _LOST_DATA, None)
        if header.applied_index >= self.applied_index:
            self.applied_index = header.applied_index
            if self._is_discovered and not self.birth:  # a node that has begun anew is behind
                self.birth = header.birth
        self._refresh_soon(header)
        if header.term > self.term:
            log.debug("new term", term=header.term, told_by=address)
            self.term = header.term
            self.leader = None

    def forget(self, address: str) -> None:
        """Record that a node did not behave like a leader or a reachable node, so that another one is tried
        next time.
        """
        if self.leader == address:
            self.leader = None
        self._reached.discard(address)
        if self._home == address:
            others = self.endpoints
            after = others.index(address) + 1 if address in others else 0
            others = (*others[after:], *others[:after])
            self._home = next((other for other in others if other not in self._foreign), others[0])
            self._look_for_other_homes(address)

    def _look_for_other_homes(self, failed: str) -> None:
        """Once all endpoints have failed, ask the other members. Only a search for the leader would find them
        otherwise, and watches and local reads need no leader.
        """
        self._failed_homes.add(failed)
        if self._failed_homes.issuperset(self.endpoints):
            self._failed_homes.clear()
            self.ask_other_members()

    def ask_other_members(self) -> None:
        """Ask the members that are not among `endpoints`, in the background. Those that answer join them."""
        is_open = self._is_discovered and not self._is_closed.is_set()
        if is_open and not self._reached.issuperset(self._learned):
            self._begin_round()

    def learn_members(self, members: Sequence[cluster_pb2.Member], header: common_pb2.ResponseHeader) -> None:
        """Learn the members' addresses from a reply, unless they are known from a later state."""
        if header.applied_index < self._learned_index or not engine_of(self._user_addresses).has("addresses"):
            return
        addresses = dict.fromkeys(member.client_address for member in members if member.client_address)
        if addresses:
            self._learned_index, self.members_checksum = header.applied_index, header.members_checksum
            self._learned = tuple(address for address in addresses if address not in self._user_addresses)
            self._reached.intersection_update(self._learned)
            self.balancers.note_members(members)

    def note_failure(self, address: str, reason: str) -> None:
        """Remember why a node could not be used, for error messages."""
        log.debug("node not usable", address=address, reason=reason)
        self._last_outcome[address] = reason

    def no_leader(self, waited_s: float, what: str) -> NoLeaderError:
        """Return the error for a request that found no leader. `what`: what did not happen, for example
        "nothing was sent".
        """
        tried = ", ".join(
            f"{address} ({self._last_outcome.get(address, 'no answer yet')})"
            for address in dict.fromkeys((*self._user_addresses, *self._last_outcome))
        )
        if engine_of(self._user_addresses) is SQLITE:
            return NoLeaderError(f"the file could not be used within {waited_s:g} s; {what}; tried {tried}")
        leader = "primary" if engine_of(self._user_addresses) is POSTGRES else "leader"
        message = f"no {leader} was found within {waited_s:g} s; {what}; tried {tried}"
        if URL_DEFAULT.endswith(f"//{','.join(self._user_addresses)}") and not self._reached:
            message += ". `raftstate dev` starts a cluster there; RAFTSTATE_URL can name another one"
        return NoLeaderError(message)

    # ---- finding it

    async def locate(self) -> str | None:
        """Ask all nodes once. Return the address for writes; None: no leader is known at the moment.

        Concurrent callers share a round. Raises `WrongClusterError` if the user's addresses belong to several
        clusters before this client has chosen one, or all to other clusters than this client's.
        """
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
        """Return the leader's address. Keep asking until `deadline` (of the loop's clock).

        Then it raises `NoLeaderError`. Raises `WrongClusterError` like `locate`.
        """
        return await self._locate_until(lambda: self.leader, deadline, timeout_s)

    async def find_home(self, deadline: float, timeout_s: float) -> str:
        """Return `home`, and search for it like `find` if necessary."""
        return await self._locate_until(lambda: self.home, deadline, timeout_s)

    async def _locate_until(self, known: Callable[[], str | None], deadline: float, timeout_s: float) -> str:
        loop = asyncio.get_running_loop()
        attempt = 0
        while (address := known()) is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    if await self.locate() is None and known() is None:
                        await asyncio.sleep(backoff_s(attempt))
            attempt += 1
            if known() is None and loop.time() >= deadline:
                raise self.no_leader(timeout_s, "nothing was sent")
        return address

    async def ask(
        self, address: str, timeout_s: float, wait_for_leader_ms: int = 0, *, with_peers: bool = False
    ) -> cluster_pb2.StatusResponse:
        """Return the status of one node. Raises `RpcFailure`, also if the node belongs to another cluster, or
        leads without having everything that this client was told before. A real leader has all of that,
        unless it has lost its disk and started over.
        """
        seen_index = self.applied_index if self._checks_index else 0
        request = cluster_pb2.StatusRequest(wait_for_leader_ms=wait_for_leader_ms, with_peers=with_peers)
        try:
            reply = await self._transport.unary(address, STATUS, request, timeout_s)
        except RpcFailure as failure:
            self.advice = failure.advice
            self._node_ids.pop(address, None)
            self._foreign.pop(address, None)
            self._untrusted.pop(address, None)
            if isinstance(failure, TlsFailure):
                self._untrusted[address] = failure.text
            if failure.error is not None and failure.error.code == common_pb2.ERROR_CODE_UNAUTHENTICATED:
                self._refused[address] = failure
            self.note_failure(address, failure.text)
            raise
        self._untrusted.pop(address, None)
        self._refused.clear()
        self.advice = ""
        if self.cluster_id:
            if reply.role == cluster_pb2.ROLE_LEADER and 0 < reply.last_log_index < seen_index:
                self.note_failure(address, _LOST_DATA)
                raise RpcFailure(address, StatusCode.FAILED_PRECONDITION, _LOST_DATA, None)
            self._learn(address, reply)
        return reply

    async def is_heard_by_another(self, leader: str, term: int) -> bool:
        """Ask one other node. Return whether it hears this leader, and the term is still this one."""
        others = [address for address in self.endpoints if address != leader and address in self._node_ids]
        if not self.is_cluster or not others or term != self.term:
            return False
        reply = await self._try_status(random.choice(others))
        if reply is None or not reply.header.term == self.term == term:
            return False
        return hears_leader(reply) and reply.leader_id == self._node_ids.get(leader)

    async def still_serves(self, address: str, timeout_s: float) -> bool:
        """Return whether a node that accepted writes reports within this time that it leads or hears a
        leader.
        """
        try:
            reply = await self.ask(address, timeout_s)
        except RpcFailure:
            return False
        is_led = reply.role == cluster_pb2.ROLE_LEADER or hears_leader(reply)
        if not is_led or reply.header.term < self.term:
            return False
        self.leader = address
        return True

    def _wrong_cluster_error(self, endpoints: Iterable[str]) -> WrongClusterError | None:
        """Return the error to raise if all of these addresses are known to belong to other clusters."""
        cluster_ids = {address: self._foreign.get(address) for address in endpoints}
        if None in cluster_ids.values():
            return None
        found = ", ".join(
            f"{address}: " + ("the same id" if id == self.cluster_id else f"cluster {id:016x}")
            for address, id in cluster_ids.items()
        )
        return WrongClusterError(
            f"no node of this client's cluster, {self.cluster_id:016x}, answers, but nodes of others do"
            f" ({found}); nothing was read or written there; check the addresses, and that no node was"
            " started without its disk"
        )

    def raise_refusal(self) -> None:
        """Raise `UnauthenticatedError` if a node has refused the client's token."""
        refused, self._refused = self._refused, {}  # another token may be tried later
        for failure in refused.values():
            raise failure.as_error(write=False) from failure

    def raise_for(self, endpoints: Iterable[str]) -> None:
        """Raise an error that retrying can't solve, if all of these addresses have one: `WrongClusterError`,
        or `ConfigError` for TLS."""
        if (error := self._wrong_cluster_error(endpoints)) is not None:
            raise error
        faults = [self._untrusted.get(address) for address in endpoints]
        if None not in faults:
            raise ConfigError(f"{'; '.join(filter(None, faults))}. Nothing was sent", field="tls")

    async def close(self) -> None:
        """Wait for the current round. Closing the transport ends it."""
        self._refresh_due = math.inf
        self._is_closed.set()
        if self._refresh is not None:
            self._refresh.cancel()
            await asyncio.wait([self._refresh])
        if self._round is not None:
            await asyncio.wait([self._round])
        await self._calls.close()

    def _refresh_soon(self, header: common_pb2.ResponseHeader) -> None:
        """Ask a node for the members, if they may have changed, and that was not done for a while."""
        loop = asyncio.get_running_loop()
        if loop.time() < self._refresh_due:
            return
        first = self._refresh_due == 0
        self._refresh_due = loop.time() + REFRESH_S
        is_unchanged = 0 < header.members_checksum == self.members_checksum
        if is_unchanged and loop.time() < self._unchanged_due:
            return
        self._unchanged_due = loop.time() + jitter(UNCHANGED_S)
        if not first and self._refresh is None:
            self._refresh = loop.create_task(self._ask_for_members(), name="raftstate-members")
            self._refresh.add_done_callback(self._refreshed)

    async def _ask_for_members(self) -> None:
        with contextlib.suppress(RpcFailure, RaftstateError):  # the next real request will report the problem
            await self.ask(self.leader or self._home, ANSWER_S_MAX)

    def _refreshed(self, task: asyncio.Task[None]) -> None:
        self._refresh = None

    async def _discover(self) -> dict[str, Status]:
        """Find out which cluster this is, if that is already possible. Return the nodes' answers.

        Raises `WrongClusterError`.
        """
        replies, is_trusted = await self._discovery.ask(self._try_status)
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
        while self._home not in replies:
            self.forget(self._home)
        for address, reply in replies.items():
            if reply.role == cluster_pb2.ROLE_LEADER and reply.header.term >= self.term:
                self.leader = address
        return replies

    async def _search(self) -> str | None:
        """Run one round. If rounds fail for longer than an election, try other nodes behind a balancer."""
        loop = asyncio.get_running_loop()
        self._searching_since = min(self._searching_since, loop.time())
        has_failed = self.leader is None
        found = await self._ask_all()
        if found is not None:
            self._searching_since = math.inf
            if has_failed and self.balancers.should_skip_turn(found):
                await self._calls.status(found, MOMENT_S)
        elif loop.time() >= self._searching_since + self.latency.extend(SILENT_S):
            for address in self._user_addresses:
                if self.balancers.leave(address):
                    self._searching_since = math.inf
        return found

    async def _ask_all(self) -> str | None:
        """Run one round: ask every endpoint, and the leader that they name, until one confirms that it leads,
        all have answered, or most know no leader.
        """
        replies, began = {}, asyncio.get_running_loop().time()
        if began < self._next_round_at:
            await wait_for_event(self._is_closed, self._next_round_at - began)
            began = self._next_round_at
        if not self._is_discovered:
            replies = await self._discover()
            if self.leader or not self._is_discovered:
                return self.leader

        async def status_of(address: str) -> Status | None:
            return replies.get(address) or await self._try_status(address)

        asked = set(self.all_addresses)
        pending = {asyncio.create_task(status_of(address)): address for address in sorted(asked)}
        followers: list[tuple[int, str]] = []
        voters: set[int] = set()
        leaderless: set[int] = set()  # of the voters, because learners elect nobody
        answered, leaders_found = False, self._leaders_found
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
                    if reply.role == cluster_pb2.ROLE_LEADER and reply.header.term >= self.term:
                        self.leader = address
                        return address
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
        if self.leader is None or self._leaders_found == leaders_found:  # else a held call has named one
            self.leader = forwarders[0] if forwarders else None
        return self.leader

    def _note_all_down(self, asked_at: float) -> None:
        if self.is_cluster:
            self._down_since = min(self._down_since, asked_at)
            pause_s = min(_DOWN_PAUSE_S_MAX, OUTAGE_PART * (asked_at - self._down_since))
            self._next_round_at = asked_at + jitter(pause_s)

    async def _try_status(self, address: str) -> Status | None:
        # Short rounds let a search leave a silent node behind a balancer. The call stays open meanwhile.
        is_short = self.balancers.are_possible and self._is_discovered
        return await self._calls.status(address, _ASK_S_MIN if is_short else self._ask_s)

    async def _ask_for_role(self, address: str, timeout_s: float, wait_for_leader_ms: int) -> Status:
        reply = await self.ask(address, timeout_s, wait_for_leader_ms)
        self._last_outcome[address] = describe_role(reply, self.term)
        # The search may have ended without this answer, and settled for a node that forwards.
        is_leader = reply.role == cluster_pb2.ROLE_LEADER and reply.header.term >= self.term
        if is_leader and self._is_discovered and self._node_ids.get(self.leader or "") != reply.leader_id:
            self.leader = address
            self._leaders_found += 1
            self.on_leader()
        return reply

    def _round_done(self, task: asyncio.Task[str | None]) -> None:
        if self._round is task:
            self._round = None
        mark_error_seen(task)

    def _learn(self, address: str, reply: cluster_pb2.StatusResponse) -> None:
        """Learn from a node's status. Raises `RpcFailure` like `observe`."""
        self.observe(address, reply.header)
        self._reached.add(address)
        self._down_since, self._next_round_at = math.inf, 0.0
        self._node_ids[address] = reply.header.node_id
        if self._home in self._foreign:
            self._home = address
        self.learn_members(reply.members, reply.header)


def other_cluster_text(cluster_id: int, own_id: int) -> str:
    """Return the error text for a node of another cluster."""
    if cluster_id == own_id:
        return "belongs to another cluster with the same id: it has lost its data and begun anew"
    return f"belongs to cluster {cluster_id:016x}, not to {own_id:016x}"
