"""The lease clock advances by the time that has passed, and never by more."""

from __future__ import annotations

from chaos.sim.world.clock import MS
from raftstate.server.node.clock import LeaseClock


def test_an_older_time_neither_moves_the_clock_nor_counts_later() -> None:
    clock = LeaseClock(0, 0)
    clock.note_leader(0, has_leader=True)
    assert clock.step(100 * MS) == 100
    for _ in range(3):
        assert clock.step(50 * MS) == 100
        assert clock.step(100 * MS) == 100
    assert clock.step(120 * MS) == 120


def test_a_step_adds_half_a_second_at_most() -> None:
    clock = LeaseClock(0, 1_000)
    clock.note_leader(0, has_leader=True)
    assert clock.step(400 * MS) == 1_400
    assert clock.stalled_ns == 0
    assert clock.step(10_000 * MS) == 1_900
    assert clock.stalled_ns == 10_000 * MS
    assert clock.step(10_100 * MS) == 2_000
