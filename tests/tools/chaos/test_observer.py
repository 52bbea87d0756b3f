"""What the suite of real faults makes of the answers of nodes, above all on a busy machine."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from chaos.live import stage
from chaos.live.observer import TIMEOUT_S, Observer, Spell
from chaos.live.stage import Stage
from raftstate.errors import FailedPreconditionError
from raftstate.pb.v1 import cluster_pb2, common_pb2

MS = 1_000_000
S = 1_000 * MS


def status(
    role: cluster_pb2.Role, *, term: int = 1, applied: int = 7, digest: int = 5, learner: str = ""
) -> cluster_pb2.StatusResponse:
    header = common_pb2.ResponseHeader(term=term, applied_index=applied)
    members = [cluster_pb2.Member(name=name, learner=name == learner) for name in ("n1", "n2")]
    return cluster_pb2.StatusResponse(
        header=header, role=role, commit_index=7, digest=digest, members=members
    )


class Asked:
    """An observer of two nodes, with a clock that stands still while nobody is asked."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.observer = Observer(lambda: self.now_ns)
        self.observer._tasks.update(n1=Mock(), n2=Mock())

    def ask(self, name: str, took_ns: int, answer: cluster_pb2.StatusResponse | None) -> None:
        asked_ns, self.now_ns = self.now_ns, self.now_ns + took_ns
        self.observer.heard(name, asked_ns, answer)


def test_a_node_that_answers_late_is_not_silent() -> None:
    asked = Asked()
    leads = status(cluster_pb2.ROLE_LEADER)
    for took_ns in (5 * MS, 400 * MS, 3 * S, 5 * MS):
        asked.ask("n1", took_ns, leads)
        assert asked.observer.leader() == "n1"
    assert TIMEOUT_S > 3
    before, after = asked.observer.spells
    assert before == Spell("n1", "leader", 1, 0, 405 * MS)
    assert (after.role, after.from_ns) == ("leader", 2_905 * MS)  # in between it may have been paused
    asked.ask("n1", 1 * MS, None)
    assert (asked.observer.leader(), asked.observer.spells[-1].role) == (None, "silent")


def test_the_leader_is_the_one_of_the_newest_term() -> None:
    asked = Asked()
    asked.ask("n1", 1, status(cluster_pb2.ROLE_LEADER))
    asked.ask("n2", 1, status(cluster_pb2.ROLE_LEADER, term=2))
    asked.ask("n1", 1, status(cluster_pb2.ROLE_LEADER))
    assert asked.observer.leader() == "n2"


@pytest.fixture
def staged(monkeypatch: pytest.MonkeyPatch) -> tuple[Stage, Asked]:
    for name in ("LEADER_TIMEOUT_S", "CAUGHT_UP_TIMEOUT_S", "SETTLE_S"):
        monkeypatch.setattr(stage, name, 0)
    asked = Asked()
    made = Stage.__new__(Stage)
    made.observer = asked.observer
    made.endpoints = {"n1": "", "n2": ""}
    made._began_ns = 0
    monkeypatch.setattr(made, "now_ns", lambda: 0)
    return made, asked


async def test_nodes_that_answer_at_once_and_find_no_leader_did_not_come_back(
    staged: tuple[Stage, Asked],
) -> None:
    made, asked = staged
    asked.ask("n1", 5 * MS, status(cluster_pb2.ROLE_FOLLOWER))
    for wait in (made.leader, made.caught_up):
        with pytest.raises(TimeoutError):
            await wait()
    assert not await made.agree()


@pytest.mark.parametrize("answer", [status(cluster_pb2.ROLE_FOLLOWER, digest=6), None])
async def test_on_a_busy_machine_no_node_is_blamed(
    staged: tuple[Stage, Asked], answer: cluster_pb2.StatusResponse | None
) -> None:
    made, asked = staged
    asked.ask("n2", 5 * MS, status(cluster_pb2.ROLE_FOLLOWER))
    asked.ask("n1", 5 * MS, None)  # its port is closed
    assert asked.observer.late(0) == []
    asked.ask("n1", 300 * MS, answer)
    for wait in (made.leader, made.caught_up, made.agree):
        with pytest.raises(FailedPreconditionError, match=r"^n1 answered too late to tell .* too busy"):
            await wait()


async def test_nodes_agree_when_all_have_the_same_content(staged: tuple[Stage, Asked]) -> None:
    made, asked = staged
    asked.ask("n1", 1, status(cluster_pb2.ROLE_LEADER))
    assert not await made.agree()
    asked.ask("n2", 1, status(cluster_pb2.ROLE_FOLLOWER, digest=6))
    assert not await made.agree()
    asked.ask("n2", 1, status(cluster_pb2.ROLE_FOLLOWER))
    assert await made.agree()
    await made.caught_up()


async def test_a_learner_has_not_caught_up(staged: tuple[Stage, Asked]) -> None:
    made, asked = staged
    for name, role in (("n1", cluster_pb2.ROLE_LEADER), ("n2", cluster_pb2.ROLE_FOLLOWER)):
        asked.ask(name, 1, status(role, learner="n2"))
    with pytest.raises(TimeoutError):
        await made.caught_up()


async def test_a_learner_of_a_large_store_gets_more_time(staged: tuple[Stage, Asked]) -> None:
    made, asked = staged
    leads = status(cluster_pb2.ROLE_LEADER, learner="n2")
    leads.header.revision = 60 * stage.COPIED_PER_S
    asked.ask("n1", 1, leads)
    asked.ask("n2", 1, status(cluster_pb2.ROLE_FOLLOWER, learner="n2"))
    waiting = asyncio.create_task(made.caught_up())
    await asyncio.sleep(2 * stage.LOOK_S)
    assert not waiting.done()
    asked.ask("n1", 1, status(cluster_pb2.ROLE_LEADER))
    asked.ask("n2", 1, status(cluster_pb2.ROLE_FOLLOWER))
    await waiting
