"""A running node. Only this package connects its components.

    data directory ┬ log store ─── log writer ┐
                   └ state store ─ machine ───┴ applier ┐
    peer links ─────────────────────────────────────────┼ driver ─ local node ─ gRPC services
    clock, random ──────────────────────────────────────┘

A node runs until it is told to stop or its driver halts. `process` runs one as a process. It lets `startup`
open the `stores`, and then starts a `node` with them.
"""

from raftstate.server.app.node import Node
from raftstate.server.app.parameters import peer_addresses
from raftstate.server.app.process import RESTART_S_MAX, Restarts, either, serve
from raftstate.server.app.stores import Stores

__all__ = ["RESTART_S_MAX", "Node", "Restarts", "Stores", "either", "peer_addresses", "serve"]
