"""When the groups of plain calls start, in simulated time."""

import asyncio

import pytest

from chaos.sim.world.clock import SimTime
from chaos.sim.world.loop import SimLoop
from raftstate.server.rpc.call_groups import CallGroups


def starts(arrivals_ms, *, round_ms=10, timeout_s=5.0, cpu_share=0.5, may_linger=True, keys=None):
    """Make a call at each of these times. Return each group's start in ms, and its number of calls."""
    time, started = SimTime(), []
    loop = SimLoop(time)

    async def serve(_key, requests, _timeout_s):
        started.append((loop.time(), len(requests)))
        await asyncio.sleep(round_ms / 1e3)
        return requests

    async def call(number, at_ms):
        await asyncio.sleep(at_ms / 1e3)
        return await groups.call(keys and keys[number], number, 0, timeout_s, may_linger=may_linger)

    def run(times_ms):
        with loop.running():
            calls = asyncio.gather(*(call(*each) for each in enumerate(times_ms)))
            while not calls.done():
                time.step()
        assert calls.result() == list(range(len(times_ms)))

    groups = CallGroups(serve, write=True, cpu_ns=lambda: time.now_ns * cpu_share)
    run([0])  # this round shows whether the node is busy
    began_s = loop.time()
    run(arrivals_ms)
    return [(round((at_s - began_s) * 1e3), calls) for at_s, calls in started[1:]]


FOUR = [0] * 4


def test_a_group_of_writes_starts_when_most_of_the_last_callers_are_back():
    assert starts([*FOUR, 5, 11, 12, 13]) == [(0, 4), (13, 4)]


@pytest.mark.parametrize(
    ("arrival_ms", "options", "start_ms"),
    [
        (5, {}, 20),
        (15, {}, 20),
        (25, {}, 25),
        (5, {"round_ms": 40}, 55),
        (1_100, {"round_ms": 1_000}, 1_100),
        (5, {"timeout_s": 0.07}, 12),
        (11, {"cpu_share": 0.1}, 11),
        (5, {"keys": "aaaab"}, 5),
        (11, {"keys": "aaaab"}, 11),
        (11, {"may_linger": False}, 11),
    ],
)
def test_the_wait_for_callers_that_stay_away_has_limits(arrival_ms, options, start_ms):
    assert starts([*FOUR, arrival_ms], **options) == [(0, 4), (start_ms, 1)]


def test_one_or_two_callers_never_wait():
    assert starts([0, 0, 11, 12, 22]) == [(0, 2), (11, 1), (12, 1), (22, 1)]


@pytest.mark.parametrize(("under_way", "start_ms"), [(3, 5), (7, 5), (8, 10)])
@pytest.mark.parametrize("options", [{"cpu_share": 0.1}, {"keys": range(9)}])
def test_on_a_quiet_node_or_for_other_users_a_call_waits_only_for_many(options, under_way, start_ms):
    assert starts([0] * under_way + [5], **options)[-1] == (start_ms, 1)


def test_writes_of_another_user_are_not_taken_for_callers_that_are_back():
    assert starts([*FOUR, 11, 12, 13, 14], keys="aaaaabaa") == [(0, 4), (12, 1), (14, 3)]
