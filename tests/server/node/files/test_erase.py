"""The steps from an erase to files without the erased data, on a node controlled by the test."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.sim.world.clock import MS, SimTime
from raftstate.errors import FailedPreconditionError, RaftstateError, StorageError
from raftstate.server.node.files.defragment import Rewritten
from raftstate.server.node.files.erase import FOLLOWERS_NS_MAX, Eraser
from raftstate.server.storage.state.erased import read_erased, write_erased


class Node:
    """Implements `ErasedState` and `ErasedFiles`. Steps that take time wait in `running` until `finish`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.number = 1
        self.generation().mkdir()
        self._last_erase_index = 0
        self.sweep_pending = False
        self.durable = 100
        self.boundary = 0
        self.lack = False
        self.steps: list[str] = []
        self.running: list[Callable[[object], None]] = []
        self.refusal: RaftstateError | None = None
        self.alarms: list[str] = []
        self.time = SimTime()
        self.eraser = self.restart()

    @property
    def last_erase_index(self) -> int:
        return self._last_erase_index

    @last_erase_index.setter
    def last_erase_index(self, index: int) -> None:
        self._last_erase_index = index
        self.eraser.applied([])

    def restart(self) -> Eraser:
        self.running.clear()
        self.eraser = Eraser(self, self, self.time, self.directory)
        self.eraser.start()
        return self.eraser

    def wait(self, seconds: float) -> None:
        until_ns = self.time.now_ns + int(seconds * 1e9)
        self.time.call_later(seconds, lambda: None)
        while self.time.now_ns < until_ns:
            self.time.step()

    def finish(self, result: object = None) -> None:
        self.running.pop()(result)

    def finish_all(self) -> list[str]:
        """Let all steps succeed until nothing is left to do; return them."""
        self.steps.clear()
        for _ in range(200):
            self.wait(0.25)
            if self.running:
                step = self.steps[-1]
                if step == "state":
                    clean = 0 if self.sweep_pending else self.last_erase_index
                    self.number += 1
                    self.generation().mkdir()
                    (self.directory / f"state-{self.number - 1}").rename(self.directory / "gone")
                    self.finish(Rewritten(clean, 2, 1))
                    for path in self.directory.glob("gone*"):
                        for each in path.iterdir():
                            each.unlink()
                        path.rmdir()
                else:
                    if step.startswith("cut"):
                        self.boundary = int(step.split()[1])
                    self.finish()
        return self.steps

    # -- ErasedFiles

    def generation(self) -> Path:
        return self.directory / f"state-{self.number}"

    def durable_index(self) -> int:
        return self.durable

    def log_boundary(self) -> int:
        return self.boundary

    def rewrite_state(self, done: Callable[[Rewritten | RaftstateError], None]) -> None:
        self._take("state", done)

    def followers_lack(self, index: int) -> bool:
        return self.lack

    def retire_snapshots(self) -> None:
        self.steps.append("retire")

    def cut_log(self, to_index: int, done: Callable[[BaseException | None], None]) -> None:
        self._take(f"cut {to_index}", done)

    def rewrite_log(self, done: Callable[[BaseException | None], None]) -> None:
        self._take("log", done)

    def write_erased(self, index: int, done: Callable[[BaseException | None], None]) -> None:
        write_erased(self.generation(), index)
        self._take(f"write {index}", done)

    def alarm(self, reason: str) -> None:
        self.alarms.append(reason)

    def _take(self, step: str, done: Callable[..., None]) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.steps.append(step)
        self.running.append(done)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_without_an_erasure_no_step_is_taken(node: Node) -> None:
    assert node.finish_all() == []


def test_the_steps_run_in_order_and_then_the_erased_index_is_set(node: Node) -> None:
    node.last_erase_index = 7
    assert node.finish_all() == ["state", "retire", "cut 7", "log", "write 7"]
    assert node.eraser.erased_index == 7
    assert read_erased(node.generation()) == 7
    assert node.alarms[-1] == ""


def test_no_timer_runs_while_there_is_nothing_to_erase(node: Node) -> None:
    node.wait(1)
    assert node.eraser._timer is None
    node.last_erase_index = 7
    assert node.finish_all()[-1] == "write 7"
    node.wait(1)
    assert node.eraser._timer is None


def test_the_steps_wait_for_the_end_of_a_sweep(node: Node) -> None:
    node.last_erase_index = 7
    node.sweep_pending = True
    node.wait(5)
    assert node.steps == []
    node.sweep_pending = False
    assert node.finish_all()[0] == "state"


def test_a_copy_made_during_a_sweep_is_made_again(node: Node) -> None:
    node.last_erase_index = 7
    node.wait(3)
    node.finish(Rewritten(0, 1, 1))
    node.wait(1)
    assert node.steps == ["state", "state"]


def test_erasures_in_quick_succession_are_handled_in_one_round(node: Node) -> None:
    for index in range(1, 6):
        node.last_erase_index = index
        node.wait(0.5)
    assert node.steps == []
    assert node.finish_all().count("state") == 1
    assert node.eraser.erased_index == 5


def test_an_endless_series_of_erasures_does_not_delay_the_steps_for_ever(node: Node) -> None:
    for index in range(1, 30):
        node.last_erase_index = index
        node.wait(0.5)
        if node.steps:
            break
    assert node.steps == ["state"]


def test_an_erasure_during_a_round_is_handled_in_the_next_round(node: Node) -> None:
    node.last_erase_index = 7
    node.wait(2)
    node.last_erase_index = 9
    node.finish(Rewritten(7, 1, 1))
    assert node.finish_all() == [
        "retire",
        "cut 7",
        "log",
        "write 7",
        "state",
        "retire",
        "cut 9",
        "log",
        "write 9",
    ]
    assert node.eraser.erased_index == 9


def test_a_state_on_which_the_log_was_replayed_is_rewritten_though_nothing_is_left_to_sweep(
    node: Node,
) -> None:
    node.last_erase_index = 7
    node.eraser.state_exchanged()
    assert node.finish_all()[0] == "state"


def test_a_log_that_is_already_cut_is_still_rewritten(node: Node) -> None:
    node.last_erase_index = 7
    node.boundary = 9
    assert node.finish_all() == ["state", "retire", "log", "write 7"]


def test_the_log_is_cut_only_after_the_erasure_is_durable_in_the_state(node: Node) -> None:
    node.last_erase_index = 7
    node.durable = 6
    node.finish_all()
    assert not any(step.startswith("cut") for step in node.steps)
    node.durable = 7
    node.finish_all()
    assert node.eraser.erased_index == 7


def test_the_cut_of_the_log_waits_for_followers_but_not_for_ever(node: Node) -> None:
    node.last_erase_index = 7
    node.lack = True
    node.wait(2)
    node.finish(Rewritten(7, 1, 1))
    node.wait(FOLLOWERS_NS_MAX / 1e9 - 1)
    assert node.steps == ["state", "retire"]
    node.wait(2)
    assert node.steps == ["state", "retire", "cut 7"]


@pytest.mark.parametrize("name", ["state-9", "snapshot-5", "log.copy", "aside"])
def test_a_leftover_file_delays_the_end_and_is_named_in_the_alarm(node: Node, name: str) -> None:
    node.last_erase_index = 7
    left = node.directory / name
    left.touch()
    steps = node.finish_all()
    assert not any(step.startswith("write") for step in steps)
    assert name in node.alarms[-1]
    left.unlink()
    assert node.finish_all() == ["write 7"]
    assert node.alarms[-1] == ""


def test_a_snapshot_made_after_the_rewrite_does_not_delay_the_end(node: Node) -> None:
    node.last_erase_index = 7
    node.wait(2)
    node.finish(Rewritten(7, 1, 1))
    node.wait(0.5)
    assert node.steps == ["state", "retire", "cut 7"]
    (node.directory / "snapshot-8").touch()
    node.boundary = 7
    node.finish()
    node.finish_all()
    assert node.eraser.erased_index == 7


def test_a_restart_continues_the_steps_and_repeats_none_after_the_end(node: Node) -> None:
    node.last_erase_index = 7
    node.wait(2)
    assert node.steps == ["state"]
    node.restart()
    node.finish_all()
    assert node.eraser.erased_index == 7
    node.restart()
    assert node.eraser.erased_index == 7
    assert node.finish_all() == []


def test_a_failure_raises_an_alarm_and_the_step_is_tried_again_later(node: Node) -> None:
    node.last_erase_index = 7
    node.refusal = FailedPreconditionError("another rebuild is under way")
    node.wait(2)
    assert node.alarms == [
        "erased data is still in files of this node, which will try again: another rebuild is under way",
    ]
    node.refusal = None
    node.wait(3)
    assert node.steps == []
    node.wait(3)
    node.finish(StorageError("the disk is full"))
    assert "the disk is full" in node.alarms[-1]
    node.wait(8)
    assert node.steps == ["state"]
    node.wait(4)
    assert node.steps == ["state", "state"]
    node.running.pop()(Rewritten(7, 1, 1))
    node.finish_all()
    assert node.eraser.erased_index == 7


def test_a_state_installed_from_another_node_is_rewritten_too(node: Node) -> None:
    node.last_erase_index = 7
    node.finish_all()
    node.number += 1
    node.generation().mkdir()
    (node.directory / f"state-{node.number - 1}" / "erased").unlink()
    (node.directory / f"state-{node.number - 1}").rmdir()
    node.sweep_pending = True
    node.eraser.state_installed()
    assert node.eraser.erased_index == 0
    node.wait(2)
    node.sweep_pending = False
    assert node.finish_all() == ["state", "retire", "log", "write 7"]


def test_an_installed_state_that_was_already_swept_is_not_rewritten(node: Node) -> None:
    node.last_erase_index = 7
    node.boundary = 8
    node.eraser.state_installed()
    assert node.finish_all() == ["retire", "log", "write 7"]


def test_a_rewrite_that_ends_after_a_state_was_installed_does_not_count(node: Node) -> None:
    node.last_erase_index = 7
    node.wait(2)
    node.sweep_pending = True
    node.eraser.state_installed()
    node.finish(Rewritten(7, 1, 1))
    node.sweep_pending = False
    node.steps.clear()
    node.wait(1)
    assert node.steps == ["state"]


def test_a_damaged_record_of_the_erased_index_counts_as_missing(tmp_path: Path) -> None:
    assert read_erased(tmp_path) == 0
    write_erased(tmp_path, 1 << 40)
    assert read_erased(tmp_path) == 1 << 40
    for damaged in (b"", b"x" * 20, (tmp_path / "erased").read_bytes() + b"x"):
        (tmp_path / "erased").write_bytes(damaged)
        assert read_erased(tmp_path) == 0


def test_the_first_step_begins_soon_after_an_erasure(node: Node) -> None:
    node.last_erase_index = 7
    before_ns = node.time.now_ns
    while not node.steps:
        node.time.step()
    assert node.time.now_ns - before_ns < 1_500 * MS
