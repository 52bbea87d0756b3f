"""Many clients' renewals share log entries, and nobody else waits for that. All times here are simulated."""

from __future__ import annotations

import pytest

from chaos.sim.world.clock import MS
from raftstate.server.node.consensus.flow.renewals import GATHERED_MAX
from tests.server.node.consensus.leases import Fleet, granted, has_lease, renewal
from tests.server.node.consensus.load import puts, submit
from tests.server.node.consensus.rig import done

AT_ONCE_MS = 12
"""A write that is not held takes less."""


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_renewals_of_many_clients_share_entries(role):
    fleet, renewals = Fleet(), []
    cost_ns = fleet.leader.driver.admission.apply_ns(1)
    for lease in range(1, 201):
        renewals.append(fleet.renew(lease, node=getattr(fleet, role)))
        fleet.cluster.run_for(0.002)
    for outcomes in renewals:
        done(fleet.cluster, outcomes)
    assert len({outcome.index for (outcome,) in renewals}) <= 7
    assert fleet.leader.driver.admission.apply_ns(1) == cost_ns


@pytest.mark.parametrize("client", ["the same", None])
def test_renewals_that_come_one_after_another_do_not_wait(client):
    fleet = Fleet()
    assert max(fleet.took_ms(fleet.renew(lease, client)) for lease in range(1, 20)) < AT_ONCE_MS


@pytest.mark.parametrize("same", ["client", "lease"])
def test_a_loop_beside_a_fleet_waits_only_once(same):
    fleet, took_ms = Fleet(), []
    fleet.gather()
    for turn in range(1, 10):
        fleet.renew(100 + turn)
        took_ms.append(fleet.took_ms(fleet.renew(turn, "loop") if same == "client" else fleet.renew(1, turn)))
    assert took_ms[0] > AT_ONCE_MS > max(took_ms[1:])


def test_gathering_stops_when_a_renewal_has_waited_alone():
    fleet = Fleet()
    assert fleet.took_ms(fleet.gather()) > AT_ONCE_MS > fleet.took_ms(fleet.renew(1))


def test_gathering_stops_when_the_fleet_is_gone():
    fleet = Fleet()
    fleet.gather()
    fleet.renew(1)
    fleet.cluster.run_for(0.3)
    assert fleet.took_ms(fleet.renew(2)) < AT_ONCE_MS


@pytest.mark.parametrize(
    ("ttl_ms", "timeout_s", "wait_ms"), [(20_000, 5, 100), (3_000, 5, 50), (1_000, 5, 16), (20_000, 0.3, 30)]
)
def test_a_renewal_waits_for_a_small_share_of_its_ttl_and_timeout(ttl_ms, timeout_s, wait_ms):
    fleet = Fleet(ttl_ms)
    fleet.gather()
    assert fleet.took_ms(fleet.renew(1, timeout_s=timeout_s)) == pytest.approx(wait_ms, abs=AT_ONCE_MS)


@pytest.mark.parametrize(
    ("ttl_ms", "timeout_s", "wait_ms"), [(20_000, 5, 300), (3_000, 5, 100), (1_000, 5, 33), (20_000, 0.3, 30)]
)
def test_a_renewal_in_the_background_waits_longer(ttl_ms, timeout_s, wait_ms):
    fleet = Fleet(ttl_ms)
    for outcomes in [fleet.renew(198), fleet.renew(199)]:
        done(fleet.cluster, outcomes)
    batch = renewal(1)
    batch.floor = 9
    waiting = submit(fleet.leader, 1, batch, timeout_s)
    assert fleet.took_ms(waiting) == pytest.approx(wait_ms, abs=AT_ONCE_MS)


@pytest.mark.parametrize("event", ["put", "late renewal", "unknown lease", "full entry", "handover"])
def test_gathered_renewals_go_at_once_with(event):
    fleet = Fleet()
    granted(fleet.cluster, fleet.leader.id, 1_000, [777])
    fleet.cluster.run_for(0.6)
    waiting = fleet.gather(fleet.follower)
    {
        "put": lambda: submit(fleet.leader, "other", puts(1)),
        "late renewal": lambda: fleet.renew(777),
        "unknown lease": lambda: fleet.renew(888),
        "full entry": lambda: [fleet.renew(lease) for lease in range(1, GATHERED_MAX)],
        "handover": lambda: fleet.leader.driver.transfer_leader(fleet.follower.id),
    }[event]()
    assert fleet.took_ms(waiting) < AT_ONCE_MS


def test_a_stop_refuses_gathered_renewals_at_once():
    fleet = Fleet()
    waiting = fleet.gather()
    fleet.leader.driver.stop()
    assert [outcome.applied_never for outcome in waiting] == [True]


def test_no_lease_expires_while_its_renewal_is_held():
    fleet = Fleet(3_000)
    fleet.gather()
    fleet.leader.driver.requests._gathering._timer.cancel()  # as if it were very late
    fleet.cluster.run_for(2.5)
    assert len(fleet.leader.driver.backlog) == 1
    assert has_lease(fleet.leader, 200)


def start_clients(fleet, count, floor):
    """Let clients write 2 ms after each other. Return the number of their entries, and how long they took."""
    writes, began_ns = [], fleet.cluster.time.now_ns
    for client in range(1, count + 1):
        batch = puts(1)
        batch.floor = floor
        writes.append(submit(fleet.leader, client, batch))
        fleet.cluster.run_for(0.002)
    for outcomes in writes:
        done(fleet.cluster, outcomes)
    return len({outcome.index for (outcome,) in writes}), (fleet.cluster.time.now_ns - began_ns) / MS


def test_the_first_writes_of_a_crowd_share_entries():
    assert start_clients(Fleet(), 100, floor=1)[0] < 20 < 50 < start_clients(Fleet(), 100, floor=9)[0]


def test_a_few_new_clients_do_not_wait_beside_a_fleet():
    fleet = Fleet()
    fleet.gather()
    assert start_clients(fleet, 4, floor=1)[1] < 4 * 2 + AT_ONCE_MS
