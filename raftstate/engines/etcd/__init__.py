"""Uses an etcd instead of a cluster's nodes: `raftstate.connect("etcd://host:2379,host2:2379")`.

The client library is unchanged. This package answers its messages with etcd's own calls:

    messages    converts values and errors between the two protocols
    markers     transactions that are done once, however often they are sent
    writes      sessions, and the stream of writes
    watches     the stream of watches
    transport   dispatches the client's methods; reads
    calls       etcd's methods
    members     the connections to its members
    logins      their tokens, for the user and password in `credentials`
    restores    notices a restored snapshot
    clocks      the members' time of day
    tasks       work at a member that many calls wait for

Every etcd member that knows a leader accepts all requests. So to the client, each of them looks like a
leader.

The markers are stored in the etcd next to the program's keys, from `messages.KEYS_END` on. Ranges and watches
leave them out.
"""

from __future__ import annotations

from raftstate.engines.etcd.transport import EtcdStore

__all__ = ["EtcdStore"]
