"""Applies the steps of a schedule to a cluster, and repairs it after each round."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from chaos.live.play import perform
from chaos.live.stage import Stage
from chaos.live.verdict import Run, Verdict, judge, revisions_given_twice
from raftstate import connect
from raftstate._util.lifeline import Lifeline
from tests.proofs.prove import nodes
from tests.proofs.prove.nodes import CommandFailedError, Node
from tests.proofs.prove.schedules import Schedule

WRITES = 10
"""The step `write` waits until this many writes are acknowledged."""
WRITE_S = 4.0
"""How long the step `write` waits at most once the nodes are up. That is enough for many elections. A cluster
without a majority must not acknowledge writes, and then the step ends after this time."""
START_S = 30.0
"""How long a node may need on a busy machine until it listens."""
HELPS_MAX = 5
"""How often advice from the logs is followed after one round before the test gives up."""
LOOK_S = 0.1


class HelplessError(Exception):
    """The nodes don't become one cluster again, and their logs don't say what to do."""


class MajorityLostError(Exception):
    """A node advises to recover the cluster from the data of one node, which may lack acknowledged writes."""


class Cluster:
    """The nodes of a schedule, for `Stage`. `root`: an empty directory for their files."""

    faults_by = "signals, and changes of the nodes' disks and settings"

    def __init__(self, root: Path, schedule: Schedule) -> None:
        self._root = root
        self._way = schedule.way
        self._lifeline = Lifeline()
        self.nodes = nodes.WAYS[schedule.way](root, schedule.founders)

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    @property
    def endpoints(self) -> Mapping[str, str]:
        return {node.name: node.address for node in self.nodes}

    @property
    def url(self) -> str:
        return ",".join(self.endpoints.values())

    def is_starting(self) -> bool:
        """Return whether a node runs, but does not listen yet."""
        return any(node.is_starting for node in self.nodes)

    def add(self, name: str) -> None:
        """Add a member as the documentation describes, and start it."""
        self.nodes.append(nodes.add(self._root, self._way, name, self.url))
        self.restart(name)

    def restart(self, name: str) -> None:
        self.node(name).start(self._lifeline)

    def kill(self, name: str) -> None:
        self.node(name).end(signal.SIGKILL)

    def pause(self, name: str) -> None:
        self.node(name).pause()

    def resume(self, name: str) -> None:
        self.node(name).resume()

    def close(self) -> None:
        for node in self.nodes:
            node.end(signal.SIGKILL)
        self._lifeline.close()


OTHER_STEPS: dict[str, Callable[[Node], None]] = {
    "stop": lambda node: node.end(signal.SIGTERM),
    "empty": lambda node: node.lose_volume(mount_point_stays=True),
    "delete": lambda node: node.lose_volume(mount_point_stays=False),
    "unmount": lambda node: node.unmount(mount_point_stays=True),
    "detach": lambda node: node.unmount(mount_point_stays=False),
    "mount": Node.mount,
    "move": Node.move,
    "restore": Node.restore_unit,
}
"""The steps that `Stage` has no method for."""


class Player:
    """Plays a schedule.

    Args:
        root: an empty directory for the nodes' files.
        schedule: the steps to perform.
        seed: the seed for the load.
        tell: is called with each line of progress.
    """

    def __init__(self, root: Path, schedule: Schedule, seed: int, tell: Callable[[str], None]) -> None:
        self.cluster = Cluster(root, schedule)
        self._schedule = schedule
        self._seed = seed
        self._tell = tell
        self._stage = self._new_stage()

    def _new_stage(self) -> Stage:
        # Not pinned: who knows only a node that begins alone could write to it before the others call it.
        return Stage(self.cluster, self._seed, self._tell, pinned=False)

    async def play(self) -> tuple[Run, Verdict]:
        """Play all rounds. Return what came of it, and the verdict on that.

        Raises HelplessError, and the errors of `Stage` and of the steps.
        """
        name = f"{len(self._schedule.rounds)} rounds, configured by {self._schedule.way}"
        try:
            run = await perform(self._stage, name, self._play_rounds)
            earlier = []
        except MajorityLostError:
            await asyncio.to_thread(self._recover)
            # What was acknowledged before may be lost. But its revisions must not be used again.
            earlier = self._stage.recorder.operations
            self._stage = self._new_stage()
            run = await perform(self._stage, name, self._write)
        verdict = judge(run)
        if revisions_given_twice([*earlier, *run.operations]):
            verdict.valid = False
            verdict.reasons.append("revisions were given out twice, some before a recovery")
        return run, verdict

    async def _play_rounds(self) -> None:
        for steps in self._schedule.rounds:
            for step in steps:
                await self._perform(step)
            await self._heal()

    async def _perform(self, step: str) -> None:
        verb, _, name = step.partition(" ")
        if verb == "write":
            await self._write()
        elif verb == "start":
            await self._stage.restart(name)
        elif verb == "add":
            await self._add(name)
        elif verb == "alone":
            await self._begin_alone(name)
        elif verb in OTHER_STEPS:
            node = self.cluster.node(name)
            await self._stage.do(verb, name, lambda: OTHER_STEPS[verb](node))
            if node.address != self._stage.endpoints[name]:
                self._stage.moved(name)
        else:
            act = {"kill": self._stage.kill, "pause": self._stage.pause, "resume": self._stage.resume}[verb]
            await act(name)

    async def _write(self) -> None:
        """Wait until some writes are acknowledged, or there seems to be no majority."""
        async with asyncio.timeout(START_S):
            while await asyncio.to_thread(self.cluster.is_starting):  # noqa: ASYNC110 - processes send no event
                await asyncio.sleep(LOOK_S)
        load = self._stage.load
        before, end_ns = len(load.acknowledged), self._stage.now_ns() + int(WRITE_S * 1e9)
        while len(load.acknowledged) < before + WRITES and self._stage.now_ns() < end_ns:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
        self._tell(f"  {len(load.acknowledged) - before} writes acknowledged")

    async def _add(self, name: str) -> None:
        """Add a member, wait until it is a voter, and follow the advice that the first node may log."""
        await self._stage.add(name)
        await self._stage.caught_up()
        first = self.cluster.nodes[0]
        if nodes.ADVICE in first.said():
            await asyncio.to_thread(nodes.name_all_members, first, self.cluster.url)

    async def _begin_alone(self, name: str) -> None:
        """Let a node lose its disk, and found a cluster of its own under the same id."""
        await self._stage.kill(name)
        await self._stage.do("begins alone", name, self.cluster.node(name).forget_others)
        await self._stage.restart(name)

    async def _heal(self) -> None:
        """Restart all nodes, bring back their volumes, and follow the advice in their logs until they are one
        cluster again.

        Raises HelplessError, MajorityLostError.
        """
        self._tell("heal")
        for node in self.cluster.nodes:
            if node.is_paused:
                await self._stage.resume(node.name)
            if node.is_unmounted:
                await asyncio.to_thread(node.end, signal.SIGTERM)
                node.mount()
            if not node.runs:
                await self._stage.restart(node.name)
        for _ in range(HELPS_MAX):
            if not (why := await self._why_not_whole()):
                return
            # Look at ended nodes first: their logs are complete.
            ended = [node for node in self.cluster.nodes if not node.runs]
            if not await asyncio.to_thread(self._help, ended or self.cluster.nodes):
                raise HelplessError(f"no log says what to do: {why}")
        raise HelplessError(f"all advice from the nodes' logs was followed: {why}")

    async def _why_not_whole(self) -> str:
        """Wait until all nodes take part. If one ends, or it takes too long, return why they don't."""
        waiting = asyncio.create_task(self._stage.caught_up())
        while not waiting.done() and all(node.runs for node in self.cluster.nodes):
            await asyncio.wait([waiting], timeout=LOOK_S)
        if waiting.cancel():
            ended = (node for node in self.cluster.nodes if not node.runs)
            return "; ".join(f"{node.name} ended: {node.said().splitlines()[-1:]}" for node in ended)
        error = waiting.exception()
        return f"the nodes do not take part in one cluster: {error!r}" if error else ""

    def _help(self, some: Sequence[Node]) -> bool:
        """Do what the first of these nodes advises that advises anything. Return whether one does."""
        remedies = {
            "raftstate member replace": self._replace,
            "raftstate recover": self._give_up,
            "delete the data directories of all members": self._begin_anew,
        }
        for node in some:
            for line in reversed(node.said().splitlines()):
                for remedy, help_it in remedies.items():
                    if remedy in line:
                        self._tell(f"  {node.name} says: {line}")
                        help_it(node)
                        return True
        return False

    def _replace(self, node: Node) -> None:
        """Replace the node by an empty one in a new folder."""
        node.end(signal.SIGTERM)
        others = ",".join(each.address for each in self.cluster.nodes if each is not node)
        try:
            fresh = nodes.replace(node, others)
        except CommandFailedError as error:
            self._tell(f"  {error}")
            node.restore_unit()  # perhaps the cluster is not founded yet, and the node needs its first unit
        else:
            self.cluster.nodes[self.cluster.nodes.index(node)] = fresh
        self.cluster.restart(node.name)

    def _give_up(self, _node: Node) -> None:
        raise MajorityLostError

    def _recover(self) -> None:
        """Make a new cluster from the data of one node, and add the others to it as empty nodes."""
        for node in self.cluster.nodes:
            node.end(signal.SIGTERM)
        survivor = next(node for node in self.cluster.nodes if nodes.recover(node))
        others = [node for node in self.cluster.nodes if node is not survivor]
        self.cluster.nodes = [survivor]
        self.cluster.restart(survivor.name)
        with connect(survivor.address, timeout=START_S) as client:
            # From now on, a new load is judged, and it expects an empty store.
            client.delete("", prefix=True)
            client.compact(client.put("recovered", b"").revision)
        for node in others:
            shutil.rmtree(node.home)
            self.cluster.add(node.name)

    def _begin_anew(self, _node: Node) -> None:
        """Delete all data and start all nodes again. Acknowledged writes are then reported as lost."""
        for node in self.cluster.nodes:
            node.end(signal.SIGTERM)
        for node in self.cluster.nodes:
            node.lose_volume(mount_point_stays=True)
            self.cluster.restart(node.name)
