"""Large messages take turns for the clients' memory."""

import asyncio
from types import SimpleNamespace

import pytest

from raftstate.errors import ResourceExhaustedError
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.budgets import reservations
from raftstate.server.rpc.budgets.memory import Account, ClientMemory
from raftstate.server.rpc.budgets.reservations import (
    MEDIUM_BYTES_MAX,
    SMALL_BYTES_MAX,
    Reservation,
    Reservations,
)
from raftstate.server.rpc.etcd.answers import LargeAnswers
from tests.support.waiting import until_async

LARGE = 8 << 20
"""Two fit into 128 MiB, and a connection gets one."""


class Node:
    def __init__(self):
        self.memory = ClientMemory(128 << 20)
        self.pool = Reservations(self.memory, lambda: 7)
        self.ended = []

    def new(self, address):
        return Reservation(self.pool, address, Account(lambda: self.ended.append(address)))

    def filled(self):
        held = [self.new("first"), self.new("second")]
        assert all(each.take(LARGE) for each in held)
        return held

    async def waiting(self, address, timeout_s=None):
        reservation = self.new(address)
        task = asyncio.create_task(reservation.wait(LARGE, timeout_s))
        await asyncio.sleep(0)
        return reservation, task


async def test_connections_take_turns():
    node, order = Node(), []
    first, second = node.filled()

    async def call(address):
        reservation = node.new(address)
        await reservation.wait(LARGE, None)
        order.append(address)
        reservation.close()

    calls = asyncio.gather(*map(call, "aaabbc"))
    await asyncio.sleep(0)
    assert not order
    first.close()
    await calls
    second.close()
    assert ("".join(order), node.memory.used_bytes, node.pool._line) == ("abcaba", 0, {})


async def test_small_and_medium_answers_pass_the_line_and_a_large_one_does_not():
    node = Node()
    node.filled()
    _, task = await node.waiting("third")
    assert [node.new("other").take(size) for size in (SMALL_BYTES_MAX, MEDIUM_BYTES_MAX, 1 << 20)] == [
        1,
        1,
        0,
    ]
    assert node.new("other").take_up_to(LARGE) == MEDIUM_BYTES_MAX
    task.cancel()


async def test_a_call_whose_turn_does_not_come_is_refused_by_the_name_of_the_limit():
    node = Node()
    node.filled()
    with pytest.raises(ResourceExhaustedError, match="client_memory_bytes = 134217728") as caught:
        await node.new("third").wait(LARGE, 0.01)
    assert (caught.value.field, caught.value.definite, node.pool._line) == ("client_memory_bytes", True, {})


async def test_a_cancelled_call_passes_its_turn_on():
    node = Node()
    first, _ = node.filled()
    (_, cancelled), (_, following) = await node.waiting("third"), await node.waiting("fourth")
    cancelled.cancel()
    first.close()
    await following
    assert node.memory.used_bytes == 2 * reservations.COPIES * LARGE


async def test_a_slow_client_loses_its_call_only_if_others_wait(monkeypatch):
    monkeypatch.setattr(reservations, "TRANSFER_S_MAX", 0)
    node = Node()
    for each in node.filled():
        each.begin_transfer()
    node.pool._end_slow_calls()
    assert node.ended == []
    _, task = await node.waiting("third")
    node.pool._end_slow_calls()
    await task
    assert node.ended == ["first"]


async def test_one_answer_gets_its_memory_even_if_streams_hold_nearly_all():
    node, stream = Node(), Account(pytest.fail)
    with node.memory.holding(stream, "stream", 120 << 20):
        assert [node.new(address).take(LARGE) for address in "ab"] == [True, False]
    assert node.ended == []


async def test_answers_that_nobody_expected_hold_applying_back_and_then_lose_their_calls():
    node = Node()
    answers = [node.new(number) for number in range(10)]
    has_room = []
    for each in answers:
        each.hold(LARGE)
        has_room.append(node.pool.has_room())
    assert (has_room[:3], node.ended) == ([True, False, False], [0])
    for each in answers:
        each.close()
    await until_async(node.pool.has_room)
    assert (node.memory.used_bytes, node.memory.overdrawn_bytes) == (0, 0)


async def test_a_call_that_has_ended_reserves_nothing():
    node = Node()
    reservation = node.new("gone")
    reservation.close()
    assert not reservation.take(LARGE), "a read that it shares with others would load its value"
    with pytest.raises(ResourceExhaustedError):
        await reservation.wait(LARGE, None)
    reservation.hold(LARGE)
    assert node.memory.used_bytes == 0


async def test_a_connection_that_holds_little_gets_a_message_that_is_larger_than_its_share():
    node = Node()
    assert node.new("busy").take(2 << 20)
    assert node.new("busy").take(16 << 20)
    assert not node.new("busy").take(1 << 20)


async def test_an_etcd_answer_that_waits_for_its_own_connection_stops_no_other():
    node, answers = Node(), LargeAnswers(128 << 20)
    answers.bytes_max = LARGE
    assert node.new("slow").take(LARGE)

    async def build(address):
        current_caller.set(SimpleNamespace(answer=node.new(address)))
        async with answers.turn():
            return address

    calls = [asyncio.create_task(build(address)) for address in ("slow", "other")]
    done, _ = await asyncio.wait(calls, timeout=5, return_when=asyncio.FIRST_COMPLETED)
    calls[0].cancel()
    assert [call.result() for call in done] == ["other"]


@pytest.mark.parametrize("unread_bytes", [1 << 20, 2 << 20, LARGE])
async def test_unread_etcd_answers_of_one_connection_leave_room_for_the_largest_of_another(unread_bytes):
    node, bytes_max = Node(), LargeAnswers(128 << 20).bytes_max
    while (unread := node.new("slow")).take(bytes_max):
        unread.hold(unread_bytes)
    assert node.new("other").take(bytes_max)
