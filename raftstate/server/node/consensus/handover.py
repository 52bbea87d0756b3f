"""Hands leadership over on request, waits for the new leader, and explains a failure."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from typing_extensions import override

from raftstate.errors import FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.server.machine.types import Code
from raftstate.server.node.consensus.component import Component
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.eager import need_task
from raftstate.server.node.peers.messages import Rejected, refused
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE


class Handover(Component):
    """The awaitable form of `Driver.transfer_leader`. `name`: this node's, for messages."""

    def __init__(self, driver: Driver, name: str, error_of: Callable[[Rejected], RaftstateError]) -> None:
        self._driver = driver
        self._name = name
        self._error_of = error_of
        self._leader_listeners: list[Callable[[int], None]] = []
        driver.add(self)

    @override
    def leader_changed(self, leader: int) -> None:
        for changed in self._leader_listeners:
            changed(leader)

    async def transfer(self, target_id: int, timeout_s: float) -> int:
        """Hand leadership to a voter (0: the nearest up-to-date one). Return the new leader's id."""
        await need_task()
        raft = self._driver.raw.raft
        voters = self._driver.applied.conf_state.voters
        if target_id and target_id not in voters:
            names = ", ".join(
                f"{member.id} ({member.name})"
                for member in self._driver.applied.members
                if member.id in voters
            )
            raise InvalidArgumentError(
                f"node {target_id} is no voter; the voters are {names}", field="target_id"
            )
        before = raft.lead
        if before == NONE:
            raise self._error_of(refused(Code.NO_LEADER, self._driver.leadership.describe_leader()))
        if before == target_id:
            return before
        if why := self._why_no_successor(target_id):
            raise FailedPreconditionError(why)
        changed: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def watch(lead: int) -> None:
            if lead not in (NONE, before) and not changed.done():
                changed.set_result(lead)

        self._leader_listeners.append(watch)
        try:
            self._driver.transfer_leader(target_id)
            async with asyncio.timeout(timeout_s):
                return await changed
        except TimeoutError:
            known = self._why_no_successor(target_id) or self._driver.leadership.describe_leader()
            message = f"leadership was not handed over within {timeout_s:.1f} s; {known}"
            raise FailedPreconditionError(message) from None
        finally:
            self._leader_listeners.remove(watch)

    def _why_no_successor(self, target_id: int) -> str:
        """Return why nobody can take over from this node; empty: somebody can, or this node does not lead.
        `target_id`: see `transfer`.
        """
        raft = self._driver.raw.raft
        applied = self._driver.applied
        candidates = {target_id} if target_id else {*applied.conf_state.voters} - {raft.id}
        if raft.state is not Role.LEADER or candidates & self._driver.housekeeping.connected():
            return ""
        names = ", ".join(member.name for member in applied.members if member.id in candidates)
        if not names:
            return f"{self._name} is the only voter, so nobody can take over"
        return (
            f"{self._name} leads, and can't reach {names}: start what is down, and check that these machines"
            " reach each other's peer ports"
        )
