"""A node tells from the size of its process how much room is left for arriving requests."""

import math
import time
from types import SimpleNamespace

import pytest

from raftstate.server.app import heap
from raftstate.server.app.heap import FULL_BYTES, Heap
from raftstate.server.rpc.budgets.memory import ClientMemory
from tests.support.waiting import until

MIB = 1 << 20


@pytest.fixture
def process(monkeypatch):
    process = SimpleNamespace(beyond_bytes=0, now_s=1.0, surges=[], clients=ClientMemory(128 * MIB))
    monkeypatch.setattr(heap, "time", SimpleNamespace(monotonic=lambda: process.now_s, sleep=time.sleep))
    monkeypatch.setattr(Heap, "_measure", lambda _: process.beyond_bytes)
    process.port = SimpleNamespace(
        may_receive_much=lambda: False,
        end_receiving=lambda: process.surges.append(process.beyond_bytes // MIB),
    )
    process.heap = Heap(process.clients, process.port)
    process.heap.ticked()
    yield process
    process.heap.stopped("")


@pytest.mark.parametrize(
    ("grown_mib", "counted_mib", "seconds", "room", "surges"),
    [
        (140, 0, 10, (math.inf, False), []),
        (140, 100, 0.1, (math.inf, False), []),
        (80, 0, 0.1, (FULL_BYTES - 80 * MIB, False), []),
        (140, 0, 0.1, (FULL_BYTES - 140 * MIB, True), [140]),
        (200, 0, 10, (FULL_BYTES - 200 * MIB, True), []),
    ],
)
def test_only_a_full_process_or_a_quick_growth_that_nobody_counts_limits_requests(
    process, grown_mib, counted_mib, seconds, room, surges
):
    process.beyond_bytes, process.clients.used_bytes = grown_mib * MIB, counted_mib * MIB
    process.now_s += seconds
    assert process.heap.room() == room
    process.heap._end_surge()
    process.heap._end_surge()
    assert process.surges == surges


def test_a_surge_ends_many_streams_without_another_tick(process):
    process.port.may_receive_much = lambda: True
    process.heap.ticked()
    process.beyond_bytes = 140 * MIB
    until(lambda: process.surges == [140])


def test_the_end_of_a_reservation_is_no_surge(process):
    process.beyond_bytes = process.clients.used_bytes = 140 * MIB
    process.heap.ticked()
    process.clients.used_bytes = 0
    assert process.heap.room() == (math.inf, False)


@pytest.mark.parametrize("error", [FileNotFoundError, PermissionError])
def test_a_process_that_cannot_measure_itself_limits_nothing(monkeypatch, error):
    def refuse(*_):
        raise error

    monkeypatch.setattr(heap, "os", SimpleNamespace(open=refuse, O_RDONLY=0))
    blind = Heap(ClientMemory(128 * MIB), SimpleNamespace(may_receive_much=lambda: False))
    blind.ticked()
    assert blind.room() == (math.inf, False)
    blind.stopped("")
