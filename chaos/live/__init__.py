"""Runs real nodes under faults, and judges what their clients saw: `python -m chaos run SCENARIO`.

scenarios   which faults happen when
disks       the phases of the scenario with slow, hung and cold disks
phases      measures and judges the pauses of a client in such a phase
stage       applies faults to a cluster under load, and records them
clients     the load: clients that find the leader, and clients that know only one node
programs    typical user programs beside the load: counters, and work under locks
overload    bulk writers (`bulk_writer`), with a lock holder and new clients beside them
readers     bounded reads, a mirror and a watch at each node
etcd        clients, watches and locks that speak etcd's API
observer    repeatedly asks each node for its role
verdict     judges the run by what the clients saw
freshness   the part of the verdict that judges the readers, and measures each node's lag
report      the result as an HTML page
command     the command line
"""
