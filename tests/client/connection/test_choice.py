"""The choice of a node, without any I/O."""

import random
from collections import Counter
from itertools import product

import pytest

from raftstate.client.connection.choice import (
    AT_FOLLOWER,
    AT_LEADER,
    BUSY_CALLS,
    BUSY_S,
    SEARCHING,
    SETTLED,
    Choice,
    News,
    State,
)

ADDRESSES = OWN, OTHER, THIRD = "a", "b", "c"
WITH_NODE = AT_FOLLOWER, SETTLED, AT_LEADER


def made(state, *, is_busy=False):
    choice = Choice(ADDRESSES, ADDRESSES.index, can_forward=True)
    if is_busy:
        choice.need_leader(0)
    choice.move(state, OWN)
    return choice


def after(state, address, news, *, is_busy=False):
    choice = made(state, is_busy=is_busy)
    choice.hear(address, news, 1)
    assert choice.home == OWN
    return choice.node


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_client_has_a_node_unless_it_searches_and_takes_only_one_that_serves(is_busy):
    for state, address, news in product(State, (OWN, OTHER), News):
        choice = made(state, is_busy=is_busy)
        before = choice.node
        choice.hear(address, news, 1)
        assert (choice.node is None) is (choice.state is SEARCHING)
        assert choice.node in (None, before) or news in (News.LEADS, News.FORWARDS)


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("news", [News.FAILS, News.REFUSES])
@pytest.mark.parametrize("state", WITH_NODE)
def test_only_the_trouble_of_its_own_node_makes_a_client_search(state, news, is_busy):
    assert after(state, OWN, news, is_busy=is_busy) is None
    assert after(state, OTHER, news, is_busy=is_busy) == OWN


@pytest.mark.parametrize("state", WITH_NODE)
def test_a_light_client_stays_through_an_election_and_a_busy_one_follows_the_leader(state):
    assert after(state, OWN, News.NEW_TERM) == OWN
    assert after(state, OWN, News.NEW_TERM, is_busy=True) is None
    assert after(state, OTHER, News.NEW_TERM, is_busy=True) is None
    assert after(state, OTHER, News.LEADS, is_busy=True) == OTHER


def test_a_light_client_takes_any_node_that_serves_and_keeps_it():
    assert after(SEARCHING, OTHER, News.FORWARDS) == after(SEARCHING, OTHER, News.LEADS) == OTHER
    assert after(SEARCHING, OTHER, News.FORWARDS, is_busy=True) is None
    assert {after(AT_FOLLOWER, OTHER, news) for news in News} == {OWN}


def test_a_leader_that_may_be_deposed_is_asked_again():
    assert after(AT_LEADER, OTHER, News.NEW_TERM) is None


@pytest.mark.parametrize(("pause_s", "first"), [(0, BUSY_CALLS), (1, BUSY_CALLS), (5, None)])
def test_more_than_a_few_calls_make_it_look_for_the_leader_until_it_has_settled(pause_s, first):
    choice = made(AT_FOLLOWER)
    assert next((number for number in range(1, 50) if choice.note_call(number * pause_s)), None) == first
    choice.move(SETTLED, OWN)
    assert not choice.note_call(50 * pause_s)


def test_the_first_call_does_if_the_nodes_are_far_apart():
    choice = made(AT_FOLLOWER)
    choice.is_far = True
    assert not choice.is_busy(0)
    assert choice.note_call(0)
    assert (choice.is_busy(BUSY_S - 1), choice.is_busy(BUSY_S)) == (True, False)


def test_an_engine_that_forwards_nothing_is_always_asked_for_its_leader():
    assert Choice(ADDRESSES, ADDRESSES.index, can_forward=False).is_busy(0)


@pytest.mark.parametrize(("is_busy", "home"), [(False, THIRD), (True, OTHER)])
def test_a_light_client_that_loses_its_home_takes_its_node(is_busy, home):
    choice = made(SEARCHING, is_busy=is_busy)
    choice.move(AT_LEADER, THIRD)
    choice.leave_home(ADDRESSES, 1)
    assert choice.home == home


def test_the_clients_of_a_node_spread_each_time_that_they_move():
    draw = random.Random(1)
    ways = Counter()
    for _ in range(1_200):
        choice = Choice(ADDRESSES, lambda _: draw.random(), can_forward=True)
        way = [choice.home]
        for _ in range(2):
            choice.move(AT_FOLLOWER, choice.home)
            choice.hear(choice.home, News.FAILS, 0)
            choice.leave_home(ADDRESSES, 0)
            way.append(choice.home)
        ways[tuple(way)] += 1
    assert len(ways) == 3 * 2 * 2
    assert min(ways.values()) > 60
