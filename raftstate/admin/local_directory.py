"""The directory of a local cluster (`raftstate.supervisor`), with a folder for each node.

    DATA/formed         exists once all nodes have served: from then on none may start with an empty directory
    DATA/lock           an exclusive flock while the nodes run; holds the id of the process that started them
    DATA/n1/node.toml   the node's settings
    DATA/n1/node.log    the node's output
    DATA/n1/data/       the node's own directory

Nodes that joined later have their folders here, too: each folder with a node.toml belongs to a node.
DATA may also be the folder of one node: of `raftstate serve --data`, an embedded store or a restore.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

from raftstate._util.permissions import make_folder, require_access
from raftstate.admin.local_ports import free_ports, needed_addresses, wait_for_ports
from raftstate.config.folder import (
    HOST,
    NAME_DEFAULT,
    PEER_PORT_OFFSET,
    check_unused,
    keep_settings,
    new_cluster_id,
    write_node_file,
)
from raftstate.config.settings import VOTERS_MAX, ClusterConfig, MemberConfig, NodeSettings
from raftstate.config.sources import load_settings
from raftstate.config.tomlfile import read_toml
from raftstate.errors import ConfigError, FailedPreconditionError

NODES_DEFAULT = 3
"""The smallest cluster that survives the loss of a node."""


class EtcdSettings(NamedTuple):
    """A node's settings for etcd's API."""

    etcd_api: bool
    etcd_json_offset: int


EtcdMode = Literal["off", "grpc", "json"]
"""Whether nodes serve etcd's API: not at all, over gRPC, or through the JSON gateway as well."""
ETCD_MODES: dict[EtcdMode, EtcdSettings] = {
    "off": EtcdSettings(etcd_api=False, etcd_json_offset=0),
    "grpc": EtcdSettings(etcd_api=True, etcd_json_offset=0),
    "json": EtcdSettings(etcd_api=True, etcd_json_offset=400),
}


class ClusterDirectory:
    """Creates and reads the settings of the nodes in `path`. It starts no process."""

    def __init__(self, path: Path) -> None:
        require_access(path)
        self.path = path
        file = path / "node.toml"
        self._single_name = str(read_toml(file).get("name", NAME_DEFAULT)) if file.exists() else ""
        """The node's name if `path` is the folder of a single node; otherwise empty."""

    @property
    def has_cluster(self) -> bool:
        """Whether the settings of the first node exist."""
        return bool(self._single_name) or (self.path / "n1" / "node.toml").exists()

    def first_settings(self) -> NodeSettings:
        """Return the settings of the first node."""
        return load_node_settings(self.of_node(self._single_name or "n1"))

    @property
    def has_run_before(self) -> bool:
        """Whether no node may start with an empty directory any more."""
        return bool(self._single_name) or (self.path / "formed").exists()

    def of_node(self, name: str) -> Path:
        """Return the folder of a node."""
        return self.path if name == self._single_name else self.path / name

    def read_etcd(self, name: str) -> EtcdSettings:
        """Return a node's settings for etcd's API."""
        settings = load_node_settings(self.of_node(name))
        return EtcdSettings(settings.etcd_api, settings.etcd_json_offset if settings.etcd_api else 0)

    def keep_etcd(self, name: str, wanted: EtcdSettings) -> None:
        """Change a node's settings for etcd's API."""
        # Off is the default, so such a setting is removed.
        values = {setting: value or None for setting, value in wanted._asdict().items()}
        keep_settings(self.of_node(name) / "node.toml", values)

    def create(
        self, nodes: int, port: int, tls: Path | None, tell: Callable[[str], None], json_offset: int
    ) -> None:
        """Write the settings of a new cluster. See `LocalCluster` for the arguments and the errors."""
        if not 1 <= nodes <= VOTERS_MAX:
            raise ConfigError(f"a cluster has 1 to {VOTERS_MAX} nodes, not {nodes}", field="nodes")
        if port != 0 and not 1 <= port <= 65_535 - PEER_PORT_OFFSET - nodes:
            raise ConfigError(
                f"port is 0 (free ones) or from 1 to {65_535 - PEER_PORT_OFFSET - nodes}, not {port}",
                field="port",
            )
        leftovers = sorted(self.path.glob("n*/data"))
        if leftovers:
            names = ", ".join(path.parent.name for path in leftovers)
            raise FailedPreconditionError(
                f"{self.path} holds {names} but no n1/node.toml: it is not a whole cluster."
                " Restore the file, or give another directory"
            )
        check_unused(self.path, ("formed", "lock", *(f"n{number}" for number in range(1, VOTERS_MAX + 1))))
        ports = free_ports(3 * nodes, offset=json_offset) if port == 0 else []
        first_peer = port + PEER_PORT_OFFSET
        members = tuple(
            MemberConfig(
                id=number,
                name=f"n{number}",
                client_address=f"{HOST}:{ports[number - 1] if ports else port + number - 1}",
                peer_address=f"{HOST}:{ports[nodes + number - 1] if ports else first_peer + number - 1}",
            )
            for number in range(1, nodes + 1)
        )
        config = ClusterConfig(cluster_id=new_cluster_id(), members=members)
        # Check the ports before anything is written, because a cluster keeps its ports for good.
        advice = "stop that process, or start the new cluster on other ports (--port 0 picks free ones)"
        wait_for_ports(
            [each for member in members for each in needed_addresses(member, json_offset)], advice, tell
        )
        make_folder(self.path)
        # Write the first node's file last, because it makes the directory a cluster.
        for number, member in reversed(list(enumerate(members))):
            # If ports were requested, the other ports of a node are the defaults. Next to free ports, those
            # could belong to another node.
            write_node_file(
                self.path / member.name,
                member.name,
                config,
                listen_metrics=f"{HOST}:{ports[2 * nodes + number]}" if ports else None,
                listen_streams=f"{HOST}:0" if ports else None,
                tls=tls,
            )

    def read_members(self) -> list[MemberConfig]:
        """Return the nodes with folders here. Raises FailedPreconditionError if one of the first is
        missing.
        """
        first = self.first_settings().cluster.members
        folders = {file.parent.name: file for file in self.path.glob("*/node.toml")}
        if self._single_name:
            folders[self._single_name] = self.path / "node.toml"
        missing = [member.name for member in first if member.name not in folders]
        if missing:
            files = ", ".join(f"{name}/node.toml" for name in missing)
            raise FailedPreconditionError(
                f"{self.path} holds a cluster of {len(first)} nodes, but lacks {files};"
                " restore the files, or give another directory"
            )
        members = [load_node_settings(file.parent).member for file in folders.values()]
        return sorted(members, key=lambda member: member.id)


def load_node_settings(folder: Path) -> NodeSettings:
    """Return the settings of the node in a folder. The node doesn't get this process's variables."""
    return load_settings(folder / "node.toml", use_environment=False)
