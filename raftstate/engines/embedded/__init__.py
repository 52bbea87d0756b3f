"""A store in a folder: a cluster of one node, which runs inside one of the processes that name the folder.

    with raftstate.connect("embedded:./state") as store: ...

The first process is the host. Its clients call the node's handlers without a socket (`local`). Other
processes are guests, and reach the host on a Unix socket in the folder (`guest`). When the host closes or
dies, one of them takes over (`node`). Either way, calls, errors, sessions and durability are those of a
cluster.

The folder is an ordinary node folder, which `raftstate serve --data DIR` can host, too.
`embedded:DIR?listen=HOST:PORT` also opens a client port.

All clients in a process share one thread for a folder. It stops cleanly with the last of them, or at the end
of the process. If the process is killed, no acknowledged write is lost.
"""

from __future__ import annotations

from raftstate.engines.embedded.node import EmbeddedNode, open_node
from raftstate.engines.embedded.transport import EmbeddedTransport

__all__ = ["EmbeddedNode", "EmbeddedTransport", "open_node"]
