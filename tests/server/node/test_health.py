from __future__ import annotations

from raftstate.server.node.health import Health


def test_a_node_may_lead_and_serve_reads_only_if_every_limit_allows_it() -> None:
    health = Health(lambda: None)
    assert (health.may_lead, health.may_read, health.alarms) == (True, True, ())
    health.limit("disk", "the disk is full; free some", may_lead=False)
    health.limit("state", "the state is odd; it is rebuilt", may_lead=False, may_read=False)
    assert (health.may_lead, health.may_read) == (False, False)
    assert health.alarms == ("the disk is full; free some", "the state is odd; it is rebuilt")
    assert health.why_not_read() == "the state is odd; it is rebuilt"
    health.lift("state")
    assert (health.may_lead, health.may_read) == (False, True)
    health.lift("disk")
    assert (health.may_lead, health.alarms) == (True, ())


def test_observers_hear_only_of_changes() -> None:
    told: list[tuple[str, ...]] = []
    health = Health(lambda: told.append(health.alarms))
    health.lift("disk")
    health.limit("disk", "90 % full")
    health.limit("disk", "90 % full")
    health.limit("disk", "91 % full", may_lead=False)
    health.lift("disk")
    assert told == [("90 % full",), ("91 % full",), ()]
