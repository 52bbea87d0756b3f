"""The settings of a folder that a program opens. The environment may be meant for a server on the same
machine, as in raftstate's image. Its variables count only as far as they fit the folder.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from raftstate.config.folder import settings_alone
from raftstate.config.settings import NodeSettings
from raftstate.config.sources import environment
from raftstate.errors import ConfigError

_PORTS = frozenset(
    name for name in NodeSettings.model_fields if name.startswith(("listen_", "advertise", "peer_addresses"))
)
_MEMBER = _PORTS | {"name", "cluster", "data_dir", "bootstrap", "require_data", "join"}


def embedded_settings(folder: Path, listen: str | None) -> NodeSettings:
    """Return the settings of a folder's node. Raises as `settings_alone`."""
    arguments = {"listen_client": listen}
    cluster = environment().get("cluster")
    if isinstance(cluster, dict) and len(cluster.get("members", ())) > 1:
        return settings_alone(folder, arguments, skipped=_MEMBER)
    for skipped in ((), _PORTS):
        with suppress(ConfigError):  # any other mistake is raised below
            return settings_alone(folder, arguments, skipped=skipped)
    return settings_alone(folder, arguments, skipped=_PORTS | {"name"})
