"""One real core, with a disk that has only the finished writes. This stands in for the driver."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import NamedTuple, cast

from chaos.explore.etcd_node import LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, EtcdNode
from chaos.explore.properties import Committed, Elected, Fact, Logged, Read
from chaos.explore.scenarios import EventKind, Scenario
from chaos.sim.world.memory_storage import MemoryStorage
from raftstate.server.raft import election
from raftstate.server.raft.conf_change import decode_conf_change
from raftstate.server.raft.config import Config
from raftstate.server.raft.errors import ProposalDropped, StepPeerNotFound
from raftstate.server.raft.membership import ConfChangeError
from raftstate.server.raft.roles import Role
from raftstate.server.raft.storage import NO_LIMIT
from raftstate.server.raft.types import (
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    EntryType,
    HardState,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
)


class Event(NamedTuple):
    """Something that happens to a node from outside."""

    kind: EventKind
    node: int
    argument: int = 0
    """The target of a change or transfer; the applied entries that a compaction keeps; or the cluster's
    commit index when a read begins.
    """


class Output(NamedTuple):
    """What a node sends and shows after one input."""

    messages: list[Message]
    facts: list[Fact]


class _NoChance:
    """Replaces the core's generator, whose state would tell equal nodes apart. Timeouts are events here."""

    def randrange(self, _stop: int) -> int:
        return 0


def _can_read(_peer: int, _index: int) -> bool:
    return True


class Node:
    """A core and its disk. It is deterministic, and can be pickled."""

    def __init__(self, node_id: int, scenario: Scenario) -> None:
        self.id = node_id
        self._is_quiet = scenario.is_quiet
        self._synced = HardState()
        self._disk = MemoryStorage()
        members = tuple(scenario.ids[: scenario.voters + scenario.learners])
        if node_id in members:
            conf_state = ConfState(members[: scenario.voters], members[scenario.voters :])
            self._disk.apply_snapshot(Snapshot(b"", SnapshotMetadata(conf_state, index=1, term=1)))
            self._synced = HardState(term=1, commit=1)
        self._start(0 if scenario.single_entries else NO_LIMIT)

    @property
    def leads(self) -> bool:
        """Whether this node takes itself for the leader."""
        return self._raw.raft.state is Role.LEADER

    def handle(self, cause: Message | Event) -> Output:
        """Take an event, or a message to this node, its disk or its applier."""
        led, committed = self.leads, self._raw.raft.raft_log.committed
        output = Output([], [])
        if isinstance(cause, Message):
            self._receive(cause, output)
        else:
            self._undergo(cause)
        raft, log = self._raw.raft, self._raw.raft.raft_log
        if self.leads and not led:
            first = log.first_index()
            output.facts.append(Elected(self.id, raft.term, first, tuple(log.entries_from(first, NO_LIMIT))))
        term = raft.term if self.leads else None
        while self._raw.has_ready():
            self._take_ready(output)
        if log.committed > committed:
            entries = log.scan(max(committed + 1, log.first_index()), log.committed + 1)
            output.facts.extend(Committed(entry, term) for entry in entries)
        return output

    def _start(self, message_bytes: int) -> None:
        disk = self._disk
        disk.set_hard_state(self._synced)
        config = Config(
            self.id,
            disk,
            cast(Random, _NoChance()),
            applied=disk.snapshot().metadata.index,
            max_message_bytes=message_bytes,
            check_quorum=False,  # without a clock, a leader's lease may have run out at any moment
            pre_vote=True,
            disable_proposal_forwarding=True,
            step_down_on_removal=True,
            commit_in_votes=True,
        )
        self._raw = EtcdNode(config, async_storage_writes=True)
        self._raw.raft.can_read_from = _can_read  # the default can't be pickled

    def _take_ready(self, output: Output) -> None:
        ready = self._raw.ready()
        if ready.entries:
            self._show_log(ready.entries[0].index, output)
        for state in ready.read_states:
            output.facts.append(Read(state.index, int(state.context)))
        for entry in ready.committed_entries:
            output.facts.append(Committed(entry))
            if entry.type is not EntryType.NORMAL:
                # Like the driver: switch before the applier has the entry, and skip an invalid change.
                with suppress(ConfChangeError):
                    self._raw.apply_conf_change(decode_conf_change(entry))
        for message in ready.messages:
            if self._is_quiet and message.to == LOCAL_APPLY_THREAD:
                self._receive(message, output)
            elif not (self._is_quiet and message.type is MessageType.APP and not message.entries):
                output.messages.append(message)

    def _show_log(self, start: int, output: Output) -> None:
        log = self._raw.raft.raft_log
        for entry in log.entries_from(max(start, log.first_index()), NO_LIMIT):
            output.facts.append(Logged(entry, log.term(entry.index - 1)))

    def _receive(self, message: Message, output: Output) -> None:
        if message.to == LOCAL_APPEND_THREAD:
            self._write(message)
            if message.entries:  # the core reads the disk, so a write may change its log
                self._show_log(message.entries[0].index, output)
        for each in [message] if message.to == self.id else message.responses:
            if each.to != self.id:
                output.messages.append(each)
                continue
            with suppress(StepPeerNotFound):  # the sender was removed
                self._raw.step(each)

    def _write(self, message: Message) -> None:
        disk = self._disk
        if message.term:
            disk.set_hard_state(HardState(message.term, message.vote, message.commit))
        if message.snapshot:
            disk.apply_snapshot(message.snapshot)
        disk.append(message.entries)
        new, old = disk.initial_state()[0], self._synced
        if message.entries or message.snapshot or (new.term, new.vote) != (old.term, old.vote):
            self._synced = new  # a commit index alone is not synced

    def _undergo(self, event: Event) -> None:
        raw = self._raw
        match event.kind:
            case "campaign":
                election.stand(raw.raft, election.Campaign.TRANSFER)
            case "timeout" if self.leads:
                raw.step_down()
            case "timeout":
                raw.campaign()
            case "crash" | "kill":
                if event.kind == "kill":
                    self._take_snapshot()
                self._start(raw.raft.max_message_bytes)
            case "read":
                raw.read_index(b"%d" % event.argument)
            case "compact":
                self._take_snapshot(behind=event.argument)
                index = self._disk.snapshot().metadata.index
                if index >= self._disk.first_index():
                    self._disk.compact(index)
            case _ if self.leads:
                with suppress(ProposalDropped):  # during a transfer
                    self._lead(event)

    def _lead(self, event: Event) -> None:
        raw = self._raw
        match event.kind:
            case "write":
                raw.propose(b"write")
            case "burst":
                raw.propose_entries([b"first", b"second"])
            case "heartbeat":
                raw.send_heartbeats()
            case "reconnect":
                if not self._disk.snapshot().metadata.conf_state.all_ids().issuperset(raw.raft.peers):
                    self._take_snapshot()  # a new member can't use a snapshot from before it was added
                for peer in raw.raft.peers:
                    raw.report_snapshot(peer, ok=False)
                    raw.report_unreachable(peer)
                raw.send_heartbeats()
            case "transfer":
                raw.transfer_leader(event.argument)
            case _:
                changes = self._changes(event.kind, event.argument)
                if changes:
                    raw.propose_conf_change(ConfChangeV2(changes=changes))

    def _changes(self, kind: EventKind, target: int) -> tuple[ConfChangeSingle, ...]:
        """Return the steps of a change of members; none if the target is not in a fitting role."""
        tracker = self._raw.raft.tracker
        members, voters = sorted(tracker.progress), tracker.voter_nodes()

        def toggle_vote(node_id: int) -> ConfChangeSingle:
            step = ConfChangeType.ADD_LEARNER_NODE if node_id in voters else ConfChangeType.ADD_NODE
            return ConfChangeSingle(step, node_id)

        if target not in members:
            return (ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, target),) if kind == "add" else ()
        if kind == "remove":
            return (ConfChangeSingle(ConfChangeType.REMOVE_NODE, target),)
        if kind == "swap":
            return toggle_vote(target), toggle_vote(members[members.index(target) - 1])
        return (toggle_vote(target),) if kind == ("demote" if target in voters else "promote") else ()

    def _take_snapshot(self, behind: int = 0) -> None:
        """Save the state as of `behind` entries before the applied index, if its members are still known."""
        raft, log = self._raw.raft, self._raw.raft.raft_log
        index = log.applied - behind
        if log.unstable.snapshot or index <= self._disk.snapshot().metadata.index:
            return
        if all(entry.type is EntryType.NORMAL for entry in log.scan(index + 1, log.applying + 1)):
            self._disk.create_snapshot(index, raft.tracker.conf_state(), b"")
