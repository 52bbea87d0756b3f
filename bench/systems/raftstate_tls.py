"""raftstate with TLS on all connections, to show what encryption costs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bench.load import OVER_GRPC
from bench.systems import raftstate
from raftstate.cli.cluster import certs

WORKLOADS = tuple(name for name in raftstate.WORKLOADS if name not in OVER_GRPC)  # no TLS in their channel
missing = raftstate.missing


@asynccontextmanager
async def start(scratch: Path) -> AsyncIterator[raftstate.RaftstateStore]:
    """Start three nodes with fresh certificates."""
    certs.init(scratch / "certs")
    certs.issue("node", ["127.0.0.1"], scratch / "certs")
    async with raftstate.start(scratch, scratch / "certs" / "node") as store:
        yield store
