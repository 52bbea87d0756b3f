"""Settings for a real node, and its opened data directory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftstate.config.settings import ClusterConfig, MemberConfig, NodeSettings
from raftstate.server.app.stores import open_directory
from raftstate.server.storage.directory import DataDirectory


def settings_in(folder: Path, members: int, *, join: bool = False, name: str = "n1") -> NodeSettings:
    """Return the settings of a node, which stay the same for all its starts."""
    return NodeSettings(
        name=name,
        cluster=ClusterConfig(
            cluster_id=5,
            members=tuple(
                MemberConfig(id=n, name=f"n{n}", peer_address=f"h{n}:7101", client_address=f"h{n}:7001")
                for n in range(1, members + 1)
            ),
        ),
        data_dir=folder / "data",
        bootstrap=True,
        join=join,
        insecure=True,
        log_map_bytes=16 << 20,
        state_map_bytes=64 << 20,
    )


@contextmanager
def opened(settings: NodeSettings) -> Iterator[DataDirectory]:
    directory = open_directory(settings)
    try:
        yield directory
    finally:
        directory.close()
