"""A node within the caller's process: a cluster of one, on its own thread, without a port.

    with raftstate.connect("embedded:./state") as store: ...

A client calls the same handlers that serve gRPC (`rpc.methods`), only without a socket. So calls, errors,
sessions and durability are the same. The directory is an ordinary node folder (`folder`): `raftstate serve
--data DIR` can continue with it. `embedded:DIR?listen=HOST:PORT` also opens a client port.

All clients in a process share the node of a directory. It stops cleanly with the last of them, or at the end
of the process. If the process is killed, no acknowledged write is lost.
"""

from __future__ import annotations

from raftstate.engines.embedded.node import EmbeddedNode, open_node
from raftstate.engines.embedded.transport import EmbeddedTransport

__all__ = ["EmbeddedNode", "EmbeddedTransport", "open_node"]
