"""Random tests that look for lost writes in clusters of `raftstate serve` processes. The tests kill and pause
nodes, take their disks away, and change their addresses.

    nodes.py       one node: its environment and command line, its data volume, its process
    events.py      applies the steps of a schedule to a cluster, and repairs the cluster after each round
    schedules.py   schedules: the named scenarios, and random ones made from a seed
    __main__.py    the command

The nodes and their repair use only what users have: the command line and the nodes' logs. The load, the
history and the verdict are those of `chaos.live`.
"""
