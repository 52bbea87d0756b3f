"""A node that lost its log asks to be replaced. The leader gives every legitimate request a new
incarnation.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from math import ceil
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from chaos.sim.world.cluster import CLUSTER_ID, SimCluster, SimNode, was_applied
from raftstate._util.threads import Workers
from raftstate.errors import FailedPreconditionError
from raftstate.server.machine.types import MACHINE_VERSION, Birth, Code, Fault, Member
from raftstate.server.node.environment import Timing
from raftstate.server.node.members import first_start
from raftstate.server.node.members.first_start import ASK_S, ask_to_join
from raftstate.server.node.members.founding import begin, hear
from raftstate.server.node.members.peer_access import OwnMember, PeerAccess
from raftstate.server.node.members.wiped_peers import AWAY_NS, SILENT_NS, WipedPeers
from raftstate.server.node.peers.frames import Channel, Hello, Reason, Welcome
from raftstate.server.node.peers.links import LocalPeer
from raftstate.server.node.peers.messages import (
    Announce,
    Founding,
    MembersChanged,
    PeerBody,
    Rejected,
    ReplaceMember,
    ReplaceReply,
    ReplaceRequest,
)
from raftstate.server.node.repair.lost_state import fetch_state
from raftstate.server.node.snapshots.build import StateBuild
from raftstate.server.raft.types import NONE
from raftstate.server.storage.state.snapshot import SnapshotBuilder
from raftstate.supervisor import free_ports
from tests.server.node.members.fake_peer import HOST, Peer

SECOND_NS = 1_000_000_000


class RecordingNetwork:
    """A network that records the messages that it is given."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, PeerBody]] = []

    def send(self, to: int, body: PeerBody) -> bool:
        self.sent.append((to, body))
        return True

    def take(self) -> tuple[int, ReplaceReply]:
        ((to, body),) = self.sent
        self.sent.clear()
        assert isinstance(body, ReplaceReply)
        return to, body


class AnsweringNode:
    """A node that answers requests of wiped nodes. Its mocked membership waits until the test gives the
    outcome."""

    def __init__(self, node: SimNode, founding: Founding | None = None) -> None:
        self.node = node
        node.driver.timing = Timing(heartbeat_ms=15, election_timeout_ms=400)  # little is rounded
        self.answers = RecordingNetwork()
        self.under_way: list[tuple[ReplaceMember, Callable[[Member | str], None]]] = []
        self.moved: list[tuple[int, str]] = []
        membership = Mock(
            submit=self._submit,
            addresses=Mock(reached_at=lambda peer, address: self.moved.append((peer, address))),
        )
        self.peers = WipedPeers(node.driver, self.answers, membership, founding)

    def _submit(
        self, request: ReplaceMember, _timeout_ns: int, reply: Callable[[MembersChanged | Rejected], None]
    ) -> None:
        def done(outcome: Member | str) -> None:
            if isinstance(outcome, str):
                reply(Rejected(Fault(Code.FAILED_PRECONDITION, outcome), applied_never=True))
            else:
                reply(MembersChanged(1, [outcome], [outcome.id]))

        self.under_way.append((request, done))

    def ask(
        self, sender: int, incarnation: int, address: str = "", id: int = 0, *, heard: bool = True
    ) -> None:
        self.node.receive(sender, ReplaceRequest(incarnation, address, id, heard))

    def refusal(self, sender: int, incarnation: int) -> str:
        self.answers.sent.clear()
        self.ask(sender, incarnation, "refused:9")
        return self.answers.take()[1].refusal

    def ask_for(self, ns: int, sender: int, incarnation: int, address: str = "", id: int = 0) -> None:
        """Repeat a request for `ns` nanoseconds, and once more."""
        for _ in range(round(ns / 1e9 / ASK_S)):
            assert self.under_way == []
            self.ask(sender, incarnation, address, id)
            self.wait(ASK_S)
        self.answers.sent.clear()
        self.ask(sender, incarnation, address, id)

    def wait(self, seconds: float) -> None:
        """Tick only this part of the node."""
        for _ in range(ceil(seconds * 1e3 / self.node.driver.timing.heartbeat_ms)):
            self.peers.ticked()


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(3, seed=1)
    leader = cluster.elect()
    outcomes = cluster.put(leader.id, "key")
    cluster.run_until(lambda: was_applied(outcomes))
    return cluster


def silence(leader: SimNode, peer: int) -> None:
    """Make it look as if the leader has not heard from a node, as right after its election."""
    progress = leader.driver.raw.raft.tracker.progress[peer]
    progress.match, progress.recent_active = 0, False


@pytest.mark.case(19)
def test_the_leader_replaces_the_incarnation_that_asks_and_answers_with_the_next_one(
    cluster: SimCluster,
) -> None:
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    silence(leader, peer)
    asked.ask_for(AWAY_NS, peer, 1, id=5)
    asked.ask(peer, 1)
    ((request, done),) = asked.under_way
    assert request == ReplaceMember(f"n{peer}", incarnation=1)
    assert asked.answers.sent == []
    # The membership refuses the change. The next request tries again.
    done("the other voters are no quorum")
    assert asked.answers.take() == (peer, ReplaceReply(0, "the other voters are no quorum", 5))
    asked.ask(peer, 1, id=6)
    asked.under_way[1][1](Member(peer, 2, f"n{peer}", "h:1", "h:2", learner=True))
    assert asked.answers.take() == (peer, ReplaceReply(2, id=6))
    # Incarnation 3 shows that the node was replaced for another request meanwhile.
    asked.ask(peer, 1)
    asked.under_way[2][1](Member(peer, 3, f"n{peer}", "h:1", "h:2", learner=True))
    assert asked.answers.take() == (peer, ReplaceReply(0, f"n{peer} was replaced meanwhile"))


def test_a_follower_answers_that_it_does_not_lead_and_names_the_leader(cluster: SimCluster) -> None:
    leader = cluster.elect()
    follower = cluster.nodes[leader.id % 3 + 1]
    cluster.run_until(lambda: follower.driver.raw.raft.lead == leader.id)
    asked = AnsweringNode(follower)
    asked.ask(6 - leader.id - follower.id, 1)
    _, reply = asked.answers.take()
    assert reply.refusal == f"node {follower.id} does not lead"
    assert [member.id for member in reply.members] == [leader.id]
    assert asked.under_way == []


def test_the_only_node_with_data_names_the_command_for_a_recovery(cluster: SimCluster) -> None:
    survivor, *lost = cluster.nodes.values()
    for node in lost:
        cluster.crash(node.id)
    cluster.run_until(lambda: survivor.driver.raw.raft.lead == NONE)
    assert "`raftstate recover DIR`" in AnsweringNode(survivor).refusal(lost[0].id, 1)


@pytest.mark.case(19)
def test_an_old_incarnation_is_replaced_again_only_while_its_successor_is_silent(
    cluster: SimCluster,
) -> None:
    leader = cluster.elect()
    peer = leader.id % 3 + 1
    asked = AnsweringNode(leader)
    replaced(leader, peer, incarnation=3, learner=False)
    silence(leader, peer)
    assert "incarnation 3 of node" in asked.refusal(peer, 2)
    assert "this directory is of 2, and may be deleted" in asked.refusal(peer, 2)
    assert "has not applied yet" in asked.refusal(peer, 4)
    # A learner may not have started yet, or may be down for a while, so the leader waits longer for it.
    replaced(leader, peer, incarnation=3, learner=True)
    assert "when nothing has been heard of it for 30 s" in asked.refusal(peer, 2)
    asked.ask_for(SILENT_NS - SECOND_NS, peer, 2, "old:9")
    assert (asked.under_way, asked.moved) == ([], [])
    asked.ask_for(SECOND_NS, peer, 2, "new:9")
    assert asked.moved == [(peer, "new:9")]
    [(request, done)] = asked.under_way
    assert request == ReplaceMember(f"n{peer}", incarnation=3)
    done(replaced(leader, peer, incarnation=4, learner=True))
    assert asked.answers.take() == (peer, ReplaceReply(4))


@pytest.mark.case(19)
def test_a_repeated_request_gets_the_same_incarnation_and_another_request_gets_a_new_one(
    cluster: SimCluster,
) -> None:
    # With two different answers, the node would take the first incarnation, and be refused for ever because
    # the second one had replaced it.
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    silence(leader, peer)
    asked.ask_for(AWAY_NS, peer, 1, "w:9", id=5)
    asked.under_way.pop()[1](replaced(leader, peer, incarnation=2, learner=True))
    assert asked.answers.take() == (peer, ReplaceReply(2, id=5))
    progress = leader.driver.raw.raft.tracker.progress[peer]
    for progress.recent_active in (True, False):  # the core assumes that a new member is active
        asked.ask(peer, 1, "w:9", id=5)
        assert asked.answers.take() == (peer, ReplaceReply(2, id=5))
    assert asked.moved == [(peer, "w:9")] * 3
    # A request with another id comes from a restarted node or from a copy. Incarnation 2 may already run, so
    # this request gets a new one.
    asked.ask_for(AWAY_NS, peer, 1, "w:9", id=6)
    [(request, done)] = asked.under_way
    assert request == ReplaceMember(f"n{peer}", incarnation=2)
    done(replaced(leader, peer, incarnation=3, learner=True))
    assert asked.answers.take() == (peer, ReplaceReply(3, id=6))
    asked.ask(peer, 1, "w:9", id=5)
    assert len(asked.under_way) == 1
    # Incarnation 3 has run, and has lost its log again.
    asked.under_way.clear()
    asked.ask_for(AWAY_NS, peer, 3, id=7)
    assert [request.incarnation for request, _ in asked.under_way] == [3]


def test_a_node_that_is_heard_from_is_not_replaced_when_a_copy_asks(cluster: SimCluster) -> None:
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    progress = leader.driver.raw.raft.tracker.progress[peer]
    for _ in range(3):
        progress.recent_active = True
        assert "this directory is a copy" in asked.refusal(peer, 1)
        progress.recent_active = False
        asked.ask_for(AWAY_NS - SECOND_NS, peer, 1)
        # The node is heard from between two requests. The core resets this flag from time to time.
        progress.recent_active = True
        asked.wait(0.001)
        progress.recent_active = False
        leader.driver.ticked_ns += AWAY_NS  # a stall, in which the leader hears from no node
        assert "when nothing has been heard of it for 5 s" in asked.refusal(peer, 1)
    assert (asked.under_way, asked.moved) == ([], [])


def test_a_node_is_replaced_only_once_the_leader_s_answers_reach_it(cluster: SimCluster) -> None:
    # Otherwise a copy that the leader can't reach could take the place, and the node itself would be refused.
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    silence(leader, peer)
    asked.ask(peer, 1)
    asked.wait(AWAY_NS / 1e9 + 1)
    asked.answers.sent.clear()
    asked.ask(peer, 1, "w:9", id=5, heard=False)
    assert (asked.under_way, asked.moved) == ([], [(peer, "w:9")])
    to, reply = asked.answers.take()
    assert (to, reply.id, reply.refusal) == (peer, 5, f"node {peer} is replaced next")
    assert [member.id for member in reply.members] == [1, 2, 3]
    asked.ask(peer, 1, "w:9", id=5)
    assert len(asked.under_way) == 1


def test_a_node_logs_once_a_minute_that_another_directory_asks_for_its_place(
    cluster: SimCluster, caplog: pytest.LogCaptureFixture
) -> None:
    node = cluster.nodes[1]
    AnsweringNode(node)
    caplog.clear()
    for _ in range(130):
        node.receive(2, ReplaceReply(0, "incarnation 1 of node 1 takes part"))
        node.driver.ticked_ns += SECOND_NS
    assert [line.levelname for line in caplog.records] == ["WARNING"] * 3


def test_a_leader_of_a_new_term_counts_the_silence_of_a_node_from_zero(cluster: SimCluster) -> None:
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    silence(leader, peer)
    asked.ask_for(AWAY_NS - SECOND_NS, peer, 1)
    leader.driver.raw.raft.term += 1
    asked.ask_for(AWAY_NS - SECOND_NS, peer, 1)
    assert asked.under_way == []


@pytest.mark.parametrize("promote", [True, False])
def test_a_learner_that_lost_its_disk_learns_which_incarnation_it_must_replace(
    cluster: SimCluster, promote: bool
) -> None:
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    replaced(leader, peer, incarnation=2, learner=True, promote=promote)
    progress = leader.driver.raw.raft.tracker.progress[peer]
    progress.match, progress.recent_active = 5, False
    own = OwnMember(CLUSTER_ID, leader.id, 1, f"n{leader.id}", "h:1", "h:2")
    peer_access = PeerAccess(leader.driver, own, Mock(), Mock())
    # Its directory is empty, and its settings are those of its first start.
    hello = Hello(CLUSTER_ID, peer, 1, leader.id, Channel.CONTROL, wiped=True)
    welcome = peer_access.admit(hello)
    assert (welcome.reason, welcome.incarnation) == (Reason.REPLACED, 2)
    assert not peer_access.admit(msgspec.structs.replace(hello, from_incarnation=2)).refusal
    asked.ask_for(AWAY_NS, peer, 2)
    assert asked.under_way[0][0] == ReplaceMember(f"n{peer}", incarnation=2)


def test_silence_counts_for_each_incarnation_and_does_not_replace_a_permanent_learner(
    cluster: SimCluster,
) -> None:
    leader = cluster.elect()
    asked, peer = AnsweringNode(leader), leader.id % 3 + 1
    silence(leader, peer)
    for incarnation in (2, 3):
        replaced(leader, peer, incarnation=incarnation, learner=True)
        asked.ask_for(SILENT_NS - SECOND_NS, peer, 1)
    replaced(leader, peer, incarnation=3, learner=True, promote=False)
    asked.ask_for(SILENT_NS, peer, 1)
    assert "`raftstate member replace n" in asked.refusal(peer, 1)


def replaced(leader: SimNode, peer: int, *, incarnation: int, learner: bool, promote: bool = True) -> Member:
    """Make the leader's state say that a node was replaced, and return the node's new record."""
    applied = leader.driver.applied
    record = applied.member(peer)
    assert record is not None
    record = msgspec.structs.replace(
        record, incarnation=incarnation, learner=learner, promote=learner and promote
    )
    members = tuple(record if member.id == peer else member for member in applied.members)
    leader.driver.applied = msgspec.structs.replace(applied, members=members)
    return record


@pytest.mark.case(88)
def test_a_founder_gets_the_founding_notes_and_is_replaced_if_they_are_not_enough(
    cluster: SimCluster,
) -> None:
    # The founder's disk was missing for a while. Another member has noted the directory that was there
    # meanwhile.
    leader = cluster.elect()
    peer, other = (id for id in (1, 2, 3) if id != leader.id)
    asking = begin(peer, (1, 2, 3))
    third = hear(hear(begin(other, (1, 2, 3)), begin(leader.id, (1, 2, 3))), begin(peer, (1, 2, 3)))
    known = hear(hear(begin(leader.id, (1, 2, 3)), asking), third)
    asked = AnsweringNode(leader, known)
    silence(leader, peer)
    leader.receive(peer, ReplaceRequest(1, "moved:7101", 5, True, asking))
    assert asked.answers.take() == (peer, ReplaceReply(0, id=5, founding=known))
    assert asked.moved == [(peer, "moved:7101")]  # the answer goes to this address
    asking = hear(asking, known)
    assert not asking.is_founded
    leader.receive(peer, ReplaceRequest(1, "", 5, True, asking))
    assert "when nothing has been heard of it for 5 s" in asked.answers.take()[1].refusal


def test_a_node_that_is_no_member_is_not_replaced(cluster: SimCluster) -> None:
    asked = AnsweringNode(cluster.elect())
    asked.ask(9, 1)
    assert "is no member" in asked.answers.take()[1].refusal


def where(members: Sequence[Member], _announced: object) -> dict[int, tuple[str, ...]]:
    return {member.id: (member.peer_address,) for member in members}


async def ask(peers: list[Peer], port: int) -> int:
    async with contextlib.AsyncExitStack() as started:
        addresses = {}
        for number, peer in enumerate(peers, 2):
            addresses[number] = (f"{HOST}:{await peer.links.start(HOST, 0)}",)
            started.push_async_callback(peer.links.close)
        local = LocalPeer(77, 1, 4, MACHINE_VERSION, wiped=True)
        async with asyncio.timeout(20):
            return await ask_to_join(local, addresses, (HOST, port), f"{HOST}:{port}", 1, learn=where)


async def test_a_wiped_node_asks_all_until_one_gives_it_an_incarnation() -> None:
    [port] = free_ports(1)
    asked: list[int] = []

    def leads(incarnation: int) -> ReplaceReply:
        asked.append(incarnation)
        is_late = len(asked) > 2 and leader.requests[-1].heard
        return ReplaceReply(incarnation + 1) if is_late else ReplaceReply(0, "not yet")

    follower = Peer(2, f"{HOST}:{port}", lambda _incarnation: ReplaceReply(0, "node 2 does not lead"))
    leader = Peer(3, f"{HOST}:{port}", leads)
    assert await ask([follower, leader], port) == 5
    assert asked[:3] == [4, 4, 4]
    assert not leader.requests[0].heard
    assert all(hello.wiped and hello.from_incarnation == 4 for hello in (*follower.hellos, *leader.hellos))


async def test_a_node_whose_settings_do_not_name_the_leader_is_told_its_address() -> None:
    [port] = free_ports(1)
    leader = Peer(3, f"{HOST}:{port}", lambda incarnation: ReplaceReply(incarnation + 1))
    address = f"{HOST}:{await leader.links.start(HOST, 0)}"
    refusal = ReplaceReply(0, "node 2 does not lead", members=(Member(3, 1, "n3", address, f"{HOST}:1"),))
    try:
        assert await ask([Peer(2, f"{HOST}:{port}", lambda _incarnation: refusal)], port) == 5
    finally:
        await leader.links.close()


@pytest.mark.parametrize("is_alone", [False, True], ids=["told by its cluster", "told by another cluster"])
async def test_a_node_that_was_replaced_fetches_no_state(tmp_path: Path, is_alone: bool) -> None:
    [port] = free_ports(1)
    peer = Peer(2, f"{HOST}:{port}", lambda _incarnation: None)
    peer.refuse = Welcome("node 1 was replaced", reason=Reason.REPLACED)
    peer.links.birth = Birth(8, 2) if is_alone else Birth(7, 2)
    addresses = {2: (f"{HOST}:{await peer.links.start(HOST, 0)}",)}
    thread = Workers("fetch")
    here = Announce(f"{HOST}:{port}", f"{HOST}:1")
    local = LocalPeer(77, 1, 4, MACHINE_VERSION, birth=Birth(7, 2))

    def build() -> StateBuild:
        return StateBuild(thread, lambda: SnapshotBuilder(tmp_path, 1 << 20, 77))

    fetching = fetch_state(local, addresses, (HOST, port), here, build, min_index=0, seed=1)
    try:
        if is_alone:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(fetching, 3)
        else:
            with pytest.raises(FailedPreconditionError, match="was replaced; its directory may be deleted"):
                await asyncio.wait_for(fetching, 20)
    finally:
        thread.shutdown()
        await peer.links.close()


async def test_a_wiped_node_is_answered_at_its_current_address() -> None:
    peer = Peer(2, f"{HOST}:{free_ports(1)[0]}", lambda incarnation: ReplaceReply(incarnation + 1))
    assert await ask([peer], free_ports(1)[0]) == 5


async def test_a_wiped_node_repeats_its_address_to_a_peer_that_dials_another_one() -> None:
    [port] = free_ports(1)
    asked: list[ReplaceRequest] = []

    class Forgetful(Peer):
        def _asked(self, sender: int, body: PeerBody, answer: Callable[[int], ReplaceReply | None]) -> None:
            assert isinstance(body, ReplaceRequest)
            asked.append(body)
            if len(asked) == 1:
                self.links.set_peers({sender: (f"{HOST}:1",)})
            else:
                super()._asked(sender, body, answer)

    peer = Forgetful(2, f"{HOST}:{port}", lambda incarnation: ReplaceReply(incarnation + 1))
    assert await ask([peer], port) == 5
    assert len({request.id for request in asked}) == 1
    assert asked[0].id


async def test_a_wiped_node_logs_a_warning_if_its_answers_do_not_arrive(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(first_start, "REPORT_FIRST_S", 0.3)
    monkeypatch.setattr(first_start, "SILENT_S", 0.1)
    [port] = free_ports(1)

    def answer(_incarnation: int) -> ReplaceReply | None:
        return ReplaceReply(5) if "answers do not arrive" in caplog.text else None

    assert await ask([Peer(2, f"{HOST}:{port}", answer)], port) == 5
    assert "raftstate member replace" in caplog.text


async def test_an_answer_with_an_old_incarnation_or_to_another_process_is_ignored() -> None:
    [port] = free_ports(1)
    answers = iter([ReplaceReply(4), ReplaceReply(3), ReplaceReply(9, id=123), ReplaceReply(6, id=1)])
    assert await ask([Peer(2, f"{HOST}:{port}", lambda _incarnation: next(answers, None))], port) == 6


@pytest.mark.parametrize("reason", [Reason.REMOVED, Reason.REPLACED])
async def test_a_removed_or_replaced_node_stops_asking(reason: Reason) -> None:
    [port] = free_ports(1)
    peer = Peer(2, f"{HOST}:{port}", lambda _incarnation: None)
    peer.refuse = Welcome("node 1 was removed from the cluster", reason=reason)
    with pytest.raises(FailedPreconditionError, match="node 1 was removed from the cluster"):
        await ask([peer], port)


async def test_a_wiped_node_without_peers_fails_at_once() -> None:
    with pytest.raises(FailedPreconditionError, match="node 1 name no other member"):
        await ask([], free_ports(1)[0])
