from __future__ import annotations

from raftstate.server.node.health import Health


def test_a_node_may_lead_and_serve_reads_only_if_every_limit_allows_it() -> None:
    fitness = Health(lambda: None)
    assert (fitness.may_lead, fitness.may_read, fitness.alarms) == (True, True, ())
    fitness.limit("disk", "the disk is full; free some", may_lead=False)
    fitness.limit("state", "the state is odd; it is rebuilt", may_lead=False, may_read=False)
    assert (fitness.may_lead, fitness.may_read) == (False, False)
    assert fitness.alarms == ("the disk is full; free some", "the state is odd; it is rebuilt")
    assert fitness.why_not_read() == "the state is odd; it is rebuilt"
    fitness.lift("state")
    assert (fitness.may_lead, fitness.may_read) == (False, True)
    fitness.lift("disk")
    assert (fitness.may_lead, fitness.alarms) == (True, ())


def test_observers_hear_only_of_changes() -> None:
    told: list[tuple[str, ...]] = []
    fitness = Health(lambda: told.append(fitness.alarms))
    fitness.lift("disk")
    fitness.limit("disk", "90 % full")
    fitness.limit("disk", "90 % full")
    fitness.limit("disk", "91 % full", may_lead=False)
    fitness.lift("disk")
    assert told == [("90 % full",), ("91 % full",), ()]
