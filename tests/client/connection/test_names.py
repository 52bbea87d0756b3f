"""A client leaves the connections to a silent node at once when its name leads elsewhere."""

from __future__ import annotations

import pytest

from raftstate.client.connection import names
from raftstate.client.connection.names import Names
from tests.support.waiting import until_async


@pytest.mark.parametrize(
    ("answers", "has_moved"),
    [
        ([{"a"}, set(), {"b"}], True),
        ([{"a", "b"}, {"b", "c"}], True),
        ([{"a"}, set(), {"a"}, {"a", "b"}], False),
    ],
)
async def test_a_name_has_moved_when_it_has_lost_an_address(answers, has_moved, monkeypatch):
    left, moved = list(answers), []
    monkeypatch.setattr(names, "LOOKUP_S", 0.001)
    monkeypatch.setattr(names, "_resolve", lambda host: frozenset(left.pop(0) if left else answers[-1]))
    known = Names(moved.append)
    with known.waiting_for("n1.test:7001"):
        await until_async(lambda: not left and known._found.get("n1.test:7001") == answers[-1])
    assert moved == ["n1.test:7001"] * has_moved


@pytest.mark.parametrize("address", ["127.0.0.1:1", "[::1]:1", "localhost:1", "etcd://127.0.0.1:1"])
async def test_addresses_that_can_t_move_are_not_looked_up(address):
    known = Names(pytest.fail)
    with known.waiting_for(address):
        assert not known._looking_up
