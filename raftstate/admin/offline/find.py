"""Finds a node's data and settings from a given directory."""

from __future__ import annotations

from pathlib import Path

from raftstate._util.permissions import require_access
from raftstate.config.embedded import offline_settings
from raftstate.config.settings import NodeSettings
from raftstate.errors import FailedPreconditionError
from raftstate.server.node.members.member_cache import noted_members
from raftstate.server.storage.directory import decode_identity

NO_LISTENER = {"insecure": True}
"""An argument for loading settings without listening, so that any address is accepted."""


def find(folder: Path) -> tuple[Path, NodeSettings | None]:
    """Return the data directory and the settings of the node in a folder.

    Args:
        folder: a node's folder, with node.toml, or its data directory.

    The settings are None if no file contains them. They then come from elsewhere, such as the environment.

    Raises:
        FailedPreconditionError: the folder does not exist, or this user may not read it.
        ConfigError: the settings are unreadable.
    """
    folder = folder.absolute()
    require_access(folder, write=False)
    if not folder.is_dir():
        raise FailedPreconditionError(
            f"there is no directory {folder}; give the path of a node's folder or its data folder, not a URL"
        )
    if (folder / "node.toml").exists():
        settings = offline_settings(folder / "node.toml", NO_LISTENER)
        return settings.data_path, settings
    if (folder / "data").is_dir() and not (folder / "identity").exists():
        return folder / "data", None
    above = folder.parent / "node.toml"
    if above.exists():
        settings = offline_settings(above, NO_LISTENER)
        if settings.data_path.resolve() == folder.resolve():
            return folder, settings
    return folder, None


def noted_address(data: Path) -> str | None:
    """Return the client address that a node last recorded in its data directory; None: it has recorded none.

    Raises the errors of `decode_identity`.
    """
    identity = decode_identity(data / "identity")
    members = noted_members(data, identity.cluster_id)
    return next((member.client_address for member in members if member.id == identity.node_id), None)
