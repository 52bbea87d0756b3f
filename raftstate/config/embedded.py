"""The settings of a folder that a program opens. The environment may be meant for a server on the same
machine, as in raftstate's image. Its variables count only as far as they fit the folder.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from raftstate.config.folder import settings_alone
from raftstate.config.settings import ENV_PREFIX, NodeSettings
from raftstate.config.sources import environment, load_settings
from raftstate.errors import ConfigError

_PORT_SETTINGS = frozenset(
    name for name in NodeSettings.model_fields if name.startswith(("listen_", "advertise", "peer_addresses"))
)
_MEMBER_SETTINGS = _PORT_SETTINGS | {"name", "cluster", "data_dir", "bootstrap", "require_data", "join"}


def embedded_settings(folder: Path, listen: str | None) -> NodeSettings:
    """Return the settings of a folder's node. Raises as `settings_alone`."""
    return _load_for_lone_node(
        lambda skipped: settings_alone(folder, {"listen_client": listen}, skipped=skipped)
    )


def has_data_elsewhere(folder: Path) -> bool:
    """Return whether the environment describes the whole node of an empty folder, and its data exist."""
    given = environment()
    cluster = given.get("cluster")
    is_lone = isinstance(cluster, dict) and "cluster_id" in cluster and len(cluster.get("members", ())) == 1
    return is_lone and os.path.exists(folder / given.get("data_dir", "data") / "identity")


def offline_settings(file: Path, arguments: Mapping[str, object]) -> NodeSettings:
    """Return the settings for a tool that works on a node's files. Raises as `load_settings`.

    If the file describes a lone node with data, the tool finds the same data as a program does.
    """
    with suppress(ConfigError):  # the file may need the variables; a mistake is raised below
        from_file = load_settings(file, arguments, skipped=_MEMBER_SETTINGS)
        has_data = any(os.path.exists(from_file.data_path / name) for name in ("identity", "lock"))
        if len(from_file.cluster.members) == 1 and has_data:
            return _load_for_lone_node(lambda skipped: load_settings(file, arguments, skipped=skipped))
    return load_settings(file, arguments)


@contextmanager
def without_member_variables() -> Iterator[None]:
    """Hide the variables that say which node this is. That affects all threads, so it is only for tools."""
    names = {ENV_PREFIX + name.upper() for name in _MEMBER_SETTINGS}
    hidden = {name: os.environ.pop(name) for name in [*os.environ] if name.upper().split("__")[0] in names}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _load_for_lone_node(load: Callable[[Collection[str]], NodeSettings]) -> NodeSettings:
    """Load settings, and skip the variables that don't fit a lone node."""
    cluster = environment().get("cluster")
    if isinstance(cluster, dict) and len(cluster.get("members", ())) > 1:
        return load(_MEMBER_SETTINGS)
    for skipped in ((), _PORT_SETTINGS):
        with suppress(ConfigError):  # any other mistake is raised below
            return load(skipped)
    return load(_PORT_SETTINGS | {"name"})
