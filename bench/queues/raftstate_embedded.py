"""raftstate's queue on a node in the process that adds the jobs, such as a web server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import raftstate
from bench.queues import Server
from bench.queues.raftstate import connect, missing
from raftstate.supervisor import free_ports

__all__ = ["connect", "missing", "serve"]

SETTINGS = (
    "1 node in the process that adds the jobs, which workers reach through ?listen=, fsync before every"
    " acknowledgement, AsyncClient; keeps ended jobs"
)


@contextmanager
def serve(scratch: Path) -> Iterator[Server]:
    """Run a node in this process, with a port for the workers."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    url = f"embedded:{scratch / 'raftstate'}?listen={address}"
    with raftstate.connect(url, timeout=30) as store:
        store.status()  # the node starts at the first call
        yield Server(url, address, SETTINGS)
