"""When a checkpoint begins, and what waits for it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from chaos.sim.world.clock import SimTime
from raftstate.server.node.files.checkpoints import (
    CHECKPOINT_BYTES,
    CHECKPOINT_COMMANDS,
    CHECKPOINT_NS,
    RENEWALS_CHECKPOINT_NS,
    WAIT_BYTES,
    Checkpoints,
)
from raftstate.server.node.files.state_queue import StateQueue
from tests.server.node.files.rig import HeldThread


class CheckpointRig:
    """The checkpoints of a state of which only the size of its changes is known."""

    def __init__(self) -> None:
        self.time = SimTime()
        self.disk = HeldThread()
        self.dirtied_bytes = 0
        self.finished = 0
        self.halts: list[BaseException] = []
        self.apply_thread = HeldThread()
        self.queue = StateQueue(self.apply_thread)
        self.checkpoints = Checkpoints(
            cast(Any, SimpleNamespace(applied_index=1)),
            cast(Any, self),
            self.time,
            self.queue,
            self.disk,
            finished=lambda: None,
            damaged=self.halts.append,
            no_room=lambda error: pytest.fail(str(error)),
            is_logged=lambda _index: True,
            is_cold=lambda: False,
            on_halt=self.halts.append,
        )

    def begin_checkpoint(self, applied_index: int) -> Any:
        return SimpleNamespace(sync=lambda: None, finish=self.finish)

    def finish(self) -> None:
        self.dirtied_bytes = 0
        self.finished += 1

    def applied(self, commands: int) -> None:
        self.checkpoints.applied(commands)
        self.checkpoints.take_if_due()


@pytest.mark.parametrize(
    ("elapsed_ns", "commands", "dirtied_bytes", "due"),
    [
        (CHECKPOINT_NS - 1, CHECKPOINT_COMMANDS - 1, CHECKPOINT_BYTES - 1, False),
        (CHECKPOINT_NS, 1, 1, True),
        (0, CHECKPOINT_COMMANDS, 1, True),
        (0, 1, CHECKPOINT_BYTES, True),
        (100 * CHECKPOINT_NS, 100 * CHECKPOINT_COMMANDS, 0, False),
    ],
)
def test_checkpoint_is_due_by_time_commands_or_bytes_and_never_when_nothing_changed(
    elapsed_ns: int, commands: int, dirtied_bytes: int, *, due: bool
) -> None:
    rig = CheckpointRig()
    rig.time.now_ns += elapsed_ns
    rig.dirtied_bytes = dirtied_bytes
    rig.applied(commands)
    assert rig.checkpoints.is_under_way == due


def test_the_limits_count_from_the_beginning_of_the_last_checkpoint() -> None:
    rig = CheckpointRig()
    rig.dirtied_bytes = CHECKPOINT_BYTES
    rig.applied(500)
    rig.time.now_ns += CHECKPOINT_NS - 1
    rig.applied(CHECKPOINT_COMMANDS - 1)
    assert len(rig.disk.held) == 1, "only one checkpoint at a time"
    rig.disk.finish()
    rig.dirtied_bytes = 1
    rig.applied(0)
    assert not rig.checkpoints.is_under_way
    rig.applied(1)
    assert rig.checkpoints.is_under_way
    rig.disk.finish()
    rig.dirtied_bytes = 1
    rig.time.now_ns += CHECKPOINT_NS
    rig.applied(0)
    assert rig.checkpoints.is_under_way


@pytest.mark.parametrize("then", ["nothing", "a put", "a sweep"])
def test_checkpoints_are_rare_only_while_nothing_but_renewals_has_changed(then: str) -> None:
    rig = CheckpointRig()
    rig.dirtied_bytes = 1
    rig.time.now_ns += RENEWALS_CHECKPOINT_NS - 1 if then == "nothing" else 2 * CHECKPOINT_NS
    rig.checkpoints.applied(100, only_renewals=True)
    assert not rig.checkpoints.is_due()
    if then == "a put":
        rig.checkpoints.applied(1)
        rig.checkpoints.applied(100, only_renewals=True)
    elif then == "a sweep":
        rig.checkpoints.swept()
    rig.time.now_ns += 1 if then == "nothing" else CHECKPOINT_NS
    rig.checkpoints.take_if_due()
    assert rig.checkpoints.is_under_way


def test_a_checkpoint_follows_although_nothing_more_is_applied() -> None:
    rig = CheckpointRig()
    rig.dirtied_bytes = 1
    rig.applied(1)
    rig.time.step()
    assert rig.checkpoints.state_sync.since_ns == rig.time.now_ns
    rig.apply_thread.finish()  # the disk may hang, so the event loop writes nothing
    rig.disk.finish()
    assert (rig.finished, rig.time.now_ns) == (1, 2 * CHECKPOINT_NS)


@pytest.mark.case(57)
def test_apply_waits_while_too_much_is_dirtied_and_not_yet_durable() -> None:
    rig = CheckpointRig()
    rig.dirtied_bytes = WAIT_BYTES
    rig.checkpoints.take()
    assert rig.checkpoints.may_write()
    rig.dirtied_bytes += 1
    assert not rig.checkpoints.may_write()
    rig.disk.finish()
    assert rig.checkpoints.may_write()


def test_a_switch_to_another_state_waits_for_a_checkpoint_and_no_other_begins() -> None:
    rig = CheckpointRig()
    switched: list[bool] = []
    rig.checkpoints.take()
    rig.checkpoints.end(lambda: switched.append(rig.checkpoints.is_under_way))
    assert switched == []
    rig.disk.finish()
    assert switched == [False]
    rig.checkpoints.take()
    assert not rig.checkpoints.is_under_way
    rig.checkpoints.restart()
    rig.checkpoints.take()
    assert rig.checkpoints.is_under_way


def test_jobs_wait_for_one_that_ends_on_the_thread_and_a_checkpoint_ends_before_them() -> None:
    rig = CheckpointRig()
    thread = HeldThread()
    queue = rig.checkpoints._queue = StateQueue(thread)
    order: list[str] = []

    def begin() -> None:
        order.append("begun")
        queue.end_on_thread(lambda: "ended", order.append)

    queue.put(begin)
    queue.put(lambda: order.append("next"))
    rig.checkpoints.take()
    rig.disk.finish()
    assert (order, rig.finished) == (["begun"], 0)
    thread.finish()
    assert (order, rig.finished) == (["begun", "ended", "next"], 1)
