"""The folder of a node: its settings next to its data.

    FOLDER/node.toml    the node's settings, the cluster's id among them
    FOLDER/data/        the node's own directory (`storage.directory`)
    FOLDER/new          a marker that allows the node to start empty; it is removed once the data exists

`raftstate member add` writes the settings of nodes that join later, and `member replace` those of nodes that
lost their data.

The folder is locked (flock) while node.toml is created.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from raftstate._util.address import is_wildcard, join_address, split_address
from raftstate._util.fsync import sync_file, sync_folder
from raftstate._util.permissions import (
    FILE_MODE,
    command_to_make,
    entries,
    make_folder,
    opener,
    require_access,
)
from raftstate._util.shell import quoted
from raftstate._util.textfile import read_text
from raftstate.config.settings import ClusterConfig, MemberConfig, NodeSettings
from raftstate.config.sources import environment, load_settings
from raftstate.config.tomlfile import dump_toml, edit_toml
from raftstate.errors import ConfigError, FailedPreconditionError, StorageError

if sys.platform != "win32":
    import fcntl

HOST = "127.0.0.1"
CLIENT_PORT_DEFAULT = 7001
"""The default port of clients without a URL (`connection.url`)."""
NAME_DEFAULT = "n1"
"""The name of a node without one in its settings: of a new single-node cluster, or the first node in the
environment.
"""
PEER_PORT_OFFSET = 100
"""Unless ports are chosen freely, a node's peer port is its client port plus this."""

_FOREIGN_FILES_SHOWN = 3
_LEFTOVERS = ("node.toml.new", "new")
"""Files that an interrupted first start may leave."""


def settings_alone(
    folder: Path,
    arguments: Mapping[str, object],
    check: Callable[[NodeSettings], None] = lambda settings: None,
    skipped: Collection[str] = (),
) -> NodeSettings:
    """Return the settings of the node in a folder.

    They come from its node.toml. Without one, the environment may name the cluster, and nothing is written.
    Otherwise a new single-node cluster begins, and its node.toml is written.

    Args:
        folder: the node's folder.
        arguments: settings that override those in the file.
        check: called with the settings of a new cluster before anything is written. If it raises, nothing is.
        skipped: the settings whose environment variables don't count.

    Raises:
        FailedPreconditionError: the folder contains other files, or this user may not use it; or the data
            directory is missing although the settings require it, or other machines would reach the node.
        ConfigError: the folder has data without settings, or its settings are unreadable or invalid.
        StorageError: the disk failed.
    """
    if os.path.exists(folder):  # otherwise this is decided once the settings are known
        require_access(folder)
    file = folder / "node.toml"
    if os.path.exists(folder) and not folder.is_dir():
        raise ConfigError(f"{folder} is a file, not the folder of a node; give a directory", field="data")
    try:
        is_new = not os.path.exists(file)
        if is_new and "cluster" not in skipped and is_cluster_in_environment():
            settings = _settings_without_file(folder, arguments, skipped)
        else:
            if is_new:
                _create_single_node(folder, arguments, check, skipped)
            settings = settings_of(file, arguments, skipped)
        if settings.require_data and settings.bootstrap and settings.data_path.parent == folder.absolute():
            # The folder exists, so its disk is mounted. Code that opens the data then creates no directory.
            make_folder(settings.data_path)
    except OSError as error:
        raise StorageError(f"can't make the folder of a node in {folder}: {error.strerror}") from error
    return settings


def settings_of(file: Path, arguments: Mapping[str, object], skipped: Collection[str] = ()) -> NodeSettings:
    """Return the settings in a file. A marker next to it allows the node to start empty.

    Raises ConfigError if they are unreadable or invalid.
    """
    if os.path.exists(file.parent / "new"):  # False if it can't be seen; reading the file reports that
        arguments = {**arguments, "bootstrap": True}
    settings = load_settings(file, arguments, skipped=skipped)
    is_given = arguments.get("bootstrap") or "bootstrap" in environment(skipped)
    if settings.bootstrap and settings.founds_alone and not is_given:
        # The file outlasts the disk, and this node has nobody to ask whether it has had data.
        return settings.model_copy(update={"bootstrap": False})
    return settings


def require_directory(path: Path) -> None:
    """Refuse to start if the data directory is missing, before anything is created in its place.

    Raises `FailedPreconditionError`.
    """
    require_access(path, write=False)  # the contents of a folder look missing if this user may not enter it
    if not os.path.isdir(path):
        raise FailedPreconditionError(
            f"there is no directory {path}, and --require-data (require_data) forbids creating it: its disk "
            "may not be mounted. Mount it. If this is the very first start, or the disk is lost and the "
            f"settings file says `bootstrap = true`, make the directory, as root: `{command_to_make(path)}`. "
            "It must stand below the mount point, since an unmounted mount point exists and is empty. If the "
            "disk is lost and the file doesn't say so, have the node replaced: `raftstate member replace "
            "NAME --out DIR` on any machine that reaches the cluster, then start DIR"
        )


def keep_settings(file: Path, new_values: Mapping[str, str | int | None]) -> None:
    """Write settings into a node.toml, and leave everything else in it unchanged.

    Args:
        file: the file, perhaps edited by hand.
        new_values: the settings; none of them is a table. None removes one.

    Raises:
        ConfigError: the file is not valid TOML.
        OSError: it can't be written.
    """
    try:
        before = read_text(file)
        content = edit_toml(before, new_values)
    except ValueError as error:
        raise ConfigError(f"can't change {', '.join(new_values)} in {file}: {error}") from None
    if content != before:
        _write_durably(file.resolve(), content)


def data_made(settings: NodeSettings) -> None:
    """Record that the node's data exists. From now on it never starts without it.

    Raises `StorageError` if the disk failed.
    """
    if settings.config_file is None:
        return
    marker = settings.config_file.parent / "new"
    try:
        if marker.exists():
            marker.unlink()
            sync_folder(marker.parent)
    except OSError as error:
        raise StorageError(f"can't remove the marker {marker}: {error.strerror}") from error


LOG_FOLDER = "log"
"""The directory of the log's environment, within the node's data directory."""


def new_cluster_id() -> int:
    """Return a random cluster id, never 0."""
    return secrets.randbits(62) + 1


def check_unused(folder: Path, own: Collection[str]) -> None:
    """Check that a folder to be filled contains no other files.

    Args:
        folder: it may be missing.
        own: names that raftstate may have left there.

    Raises:
        FailedPreconditionError: it contains something else.
    """
    if not folder.exists():
        return
    foreign = sorted({entry.name for entry in entries(folder)} - {*own})
    if "CURRENT" in foreign and (folder.parent / "node.toml").exists():
        raise FailedPreconditionError(
            f"{folder} is not empty: it has the data of the node in {folder.parent}; to run that node, use"
            f" `raftstate serve --data {quoted(folder.parent)}`"
        )
    if foreign:
        shown = ", ".join(foreign[:_FOREIGN_FILES_SHOWN])
        if len(foreign) > _FOREIGN_FILES_SHOWN:
            shown += ", ..."
        raise FailedPreconditionError(
            f"{folder} is not empty ({shown}); give an empty directory, or one that does not exist yet"
        )


def check_joinable(folder: Path) -> None:
    """Check that a joining node can use this folder: it may contain settings, but no data.

    Raises:
        FailedPreconditionError: it contains data or other files.
    """
    data = folder / "data"
    if data.exists() and (not data.is_dir() or entries(data)):
        raise FailedPreconditionError(
            f"{folder} already holds a node's data; give an empty directory, or one that does not exist"
            " yet. If you no longer need the data, move it away first"
        )
    check_unused(folder, ("data", "new", "node.log", "node.toml", "node.toml.new"))


def write_joinable(folder: Path, name: str, config: ClusterConfig) -> Path:
    """Write FOLDER/node.toml for a node that was added or replaced, and allow it to start empty.

    Args:
        folder: the node's folder, checked by `check_joinable`.
        name: the node's name, which is in `config`.
        config: the cluster with its current members.

    Returns the path of node.toml. Raises `StorageError` if the disk failed.
    """
    try:
        # Write the marker last. Next to the old settings of a replaced node, it would allow the old node to
        # start empty.
        (folder / "new").unlink(missing_ok=True)
        file = write_node_file(folder, name, config, join=True)
        (folder / "new").touch(FILE_MODE)
        sync_folder(folder)
    except OSError as error:
        raise StorageError(f"can't make the folder of a node in {folder}: {error.strerror}") from error
    return file


def write_node_file(
    folder: Path,
    name: str,
    config: ClusterConfig,
    *,
    join: bool = False,
    listen_metrics: str | None = None,
    listen_streams: str | None = None,
    tls: Path | None = None,
) -> Path:
    """Write FOLDER/node.toml for a node with its data in FOLDER/data. Return the file's path.

    Args:
        folder: the node's folder.
        name: the node's name.
        config: the node's cluster.
        join: whether the node joins an existing cluster.
        listen_metrics, listen_streams, tls: the settings with these names.
    """
    make_folder(folder)
    file = folder / "node.toml"
    settings = {
        "name": name,
        "data_dir": "data",
        "join": join or None,
        "listen_metrics": listen_metrics,
        "listen_streams": listen_streams,
        "tls": str(tls.absolute()) if tls else None,
        "cluster": config.model_dump(),
    }
    _write_durably(file, dump_toml(settings))  # without those that are None
    return file


def _write_durably(file: Path, content: str) -> None:
    """Write a node.toml durably. If its cluster id were lost, the data next to it could not be opened
    again.
    """
    fresh = file.with_name(file.name + ".new")
    with open(fresh, "w", encoding="utf-8", opener=opener) as out:
        out.write(content)
        out.flush()
        sync_file(out.fileno())
    fresh.replace(file)
    sync_folder(file.parent)


def is_cluster_in_environment() -> bool:
    """Return whether environment variables name the cluster.

    A single member without a cluster id does not count: its id is drawn at random and must be kept in a file.
    """
    cluster = environment().get("cluster", {})
    members = cluster.get("members", ())
    return bool(members) and ("cluster_id" in cluster or len(members) > 1)


def _settings_without_file(
    folder: Path, arguments: Mapping[str, object], skipped: Collection[str]
) -> NodeSettings:
    """Return the settings from the environment, for data in a folder.

    The data is in FOLDER/data, as for other nodes, unless the environment names another location or FOLDER
    itself contains data (because it was a `data_dir` before).
    """
    default = "." if (folder / "identity").exists() else "data"
    data = (folder / environment().get("data_dir", default)).absolute()
    settings = load_settings(
        None,
        {**arguments, "data_dir": data},
        unwritten={"name": NAME_DEFAULT, "cluster": {}},
        skipped=skipped,
    )
    _check_location(folder, data, settings, skipped)
    if data == folder.absolute() / "data" and not data.exists():
        check_unused(folder, _LEFTOVERS)
    return settings.model_copy(update={"bootstrap": True})


def _check_location(folder: Path, data: Path, settings: NodeSettings, skipped: Collection[str]) -> None:
    """Check that a node's folder and data directory exist if they must, or can be created.

    Raises `FailedPreconditionError`.
    """
    for path in (folder,) if data.parent == folder.absolute() else (folder, data):
        if settings.require_data:
            require_directory(path)
        # A program's own store has no such setting.
        elif not (settings.is_local or settings.bootstrap or "bootstrap" in skipped or os.path.isdir(path)):
            require_access(path, write=False)  # it also looks missing if this user may not enter its parent
            raise FailedPreconditionError(
                f"there is no directory {path}: its disk may not be mounted. Mount it. If this is the node's"
                " very first start, give --bootstrap this once, or make the directory below the mount point."
                " If the disk is lost, have the node replaced: `raftstate member replace NAME --out DIR` on"
                " any machine that reaches the cluster, then start DIR"
            )
    require_access(folder)


def _create_single_node(
    folder: Path,
    arguments: Mapping[str, object],
    check: Callable[[NodeSettings], None],
    skipped: Collection[str],
) -> None:
    """Write the node.toml of a new single-node cluster. If the settings are refused, nothing is written."""
    config = _single_node_config(None, None)
    unwritten = {"name": config.members[0].name, "data_dir": "data", "cluster": config.model_dump()}
    settings = load_settings(None, arguments, unwritten=unwritten, skipped=skipped)
    _check_location(folder, (folder / settings.data_dir).absolute(), settings, skipped)
    check(settings)
    make_folder(folder)
    with locked_folder(folder):
        if not (folder / "node.toml").exists():
            _write_first_files(
                folder, _single_node_config(arguments.get("listen_client"), arguments.get("listen_peer"))
            )


def _single_node_config(client: object, peer: object) -> ClusterConfig:
    """Return a new single-node cluster that serves on these host:ports; None: on the default ones."""

    def reached_at(address: object, default_port: int) -> str:
        host, port = (HOST, default_port) if address is None else split_address(str(address))
        return join_address(HOST if is_wildcard(host) else host, port)

    member = MemberConfig(
        id=1,
        name=NAME_DEFAULT,
        client_address=reached_at(client, CLIENT_PORT_DEFAULT),
        peer_address=reached_at(peer, CLIENT_PORT_DEFAULT + PEER_PORT_OFFSET),
    )
    return ClusterConfig(cluster_id=new_cluster_id(), members=(member,))


def _write_first_files(folder: Path, config: ClusterConfig) -> None:
    if (folder / "data").exists():
        raise ConfigError(
            f"{folder} holds a node's data but no node.toml; restore it, give --config, or set the"
            " environment variables that the node was started with",
            field="data",
        )
    check_unused(folder, _LEFTOVERS)
    # Write the marker before the settings. Otherwise a crash in between would look like lost data.
    (folder / "new").touch(FILE_MODE)
    write_node_file(folder, config.members[0].name, config)


@contextmanager
def locked_folder(folder: Path) -> Iterator[None]:
    """Lock the folder, or wait: two processes that fill it at once would mix their files."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child forked meanwhile has the descriptor, too
        finally:
            os.close(descriptor)
