"""raftstate without its streams over plain TCP, so that the Python client uses gRPC alone."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path

from bench.load import OVER_GRPC
from bench.systems import raftstate
from raftstate.supervisor import SERVE_COMMAND

WORKLOADS = tuple(name for name in raftstate.WORKLOADS if name not in OVER_GRPC)  # those are the same
missing = raftstate.missing


def start(scratch: Path) -> AbstractAsyncContextManager[raftstate.RaftstateStore]:
    """Start three nodes without their TCP streams, so that the client speaks gRPC."""
    command = ("env", "RAFTSTATE_LISTEN_STREAMS=off", *SERVE_COMMAND)
    return raftstate.start(scratch, command=command, transport="gRPC")
