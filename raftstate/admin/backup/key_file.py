"""The key file of a backup's location (its folder or bucket): the wrapped encryption keys, as of one
revision.

    keys/<W>-a, keys/<W>-b      two copies. W is the writer's fencing token, as in `layout`

A forgotten key must leave the location, but segments never change. So the rows under `wrapped_keys.PREFIX`
enter no segment, and this file is replaced instead. Every restore takes it, unless the store was still plain.

A writer replaces one copy, then the other, and then removes the files of earlier writers. Only after that
does it save a chain with later changes. So after a crash, each of its copies opens all data that can be
restored. A chain says which revision of the file it needs at least. That shows a missing or outdated file.

A copy is the SHA-256 of its content, and then the content, as MessagePack.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from operator import attrgetter

import msgspec

from raftstate.admin.backup.layout import BackupRecord, Chain
from raftstate.admin.backup.locations import ArchivedError, Files
from raftstate.errors import DataLossError

FOLDER = "keys"
_COPIES = ("a", "b")
_PATH = re.compile(rf"{FOLDER}/(\d{{20}})-[ab](\..*)?", re.ASCII)
"""Also matches the temporary file of a writer that was killed."""
_CHECKSUM_BYTES = hashlib.sha256().digest_size


class KeyFile(msgspec.Struct, frozen=True):
    """The rows under `wrapped_keys.PREFIX` at a revision, in order. `location_id`: see `LocationNote`."""

    cluster_id: int
    location_id: str = msgspec.field(name="place_id")
    revision: int
    records: list[BackupRecord]


def write_key_file(files: Files, writer: int, content: KeyFile) -> None:
    """Write both copies, and then remove what earlier writers have left. Raises `StorageError`."""
    body = msgspec.msgpack.encode(content)
    new_paths = _paths(writer)
    for path in new_paths:
        files.write(path, hashlib.sha256(body).digest() + body)
    for path, token in _list_files(files, temporary=True).items():
        # A later writer's files stay: this process may have been paused, and have lost its lock.
        if token <= writer and path not in new_paths:
            files.remove(path)


def has_key_file(files: Files) -> bool:
    """Return whether a location has a key file, or a part of one."""
    return bool(_list_files(files, temporary=True))


def is_key_file(path: str) -> bool:
    """Return whether a path is that of a copy, or of a part of one."""
    return _PATH.fullmatch(path) is not None


def last_writer(files: Files) -> int:
    """Return the highest token that a copy has; 0: there is none."""
    return max(_list_files(files, temporary=False).values(), default=0)


def newest_key_file(files: Files, cluster_id: int) -> KeyFile | None:
    """Return the newest undamaged copy, however old it is; None: there is none.

    Raises `ArchivedError` if no readable copy is undamaged, but there is an archived one, which may be.
    """
    copies, _ = _read_copies(files, cluster_id)
    if not copies:
        for path in _list_files(files, temporary=False):
            files.read(path)
    return _newest(copies)


def read_key_file(files: Files, chain: Chain) -> KeyFile | None:
    """Return the newest undamaged copy. None: there is none, and the chain needs none.

    Raises `DataLossError` if no copy opens the chain's data.
    """
    copies, problems = _read_copies(files, chain.cluster_id)
    newest = _newest(copies)
    if chain.keys_revision > (0 if newest is None else newest.revision):
        problems += _outdated_messages(files, copies, chain.keys_revision)
        raise DataLossError(
            f"no copy of the key file in {files.name}/{FOLDER} can be used, so the encrypted values can't be"
            f" read: {'; '.join(problems) or 'both are missing'}. Run a backup if the cluster still works."
            " Otherwise `restore --without-keys` restores the rest"
        )
    return newest


def check_key_file(files: Files, chains: Iterable[Chain]) -> list[str]:
    """Return a message for each copy that is damaged, missing or too old for one of the chains."""
    newest = max(chains, key=attrgetter("keys_revision"), default=None)
    if newest is None or not newest.keys_revision:
        return []
    copies, problems = _read_copies(files, newest.cluster_id)
    usable = [path for path, copy in copies.items() if copy.revision >= newest.keys_revision]
    if len(usable) < len(_COPIES):
        problems += _outdated_messages(files, copies, newest.keys_revision)
        if not problems:
            missing = [f"{path[:-1]}{name}" for path in usable for name in _COPIES if name != path[-1]]
            problems = [f"{files.name}/{path} is missing" for path in missing or [FOLDER]]
    outlook = "The other copy of the key file is whole" if usable else "No encrypted value can be restored"
    return [f"{problem}. {outlook}; the next backup writes both copies again" for problem in problems]


def _newest(copies: dict[str, KeyFile]) -> KeyFile | None:
    return max(copies.values(), key=attrgetter("revision"), default=None)


def _outdated_messages(files: Files, copies: dict[str, KeyFile], revision: int) -> list[str]:
    return [
        f"{files.name}/{path} is of revision {copy.revision:,}, and the data need the keys of {revision:,}"
        for path, copy in copies.items()
        if copy.revision < revision
    ]


def _read_copies(files: Files, cluster_id: int) -> tuple[dict[str, KeyFile], list[str]]:
    """Return the undamaged copies by path, and a message for each of the others."""
    listed: dict[str, int] = {}
    copies: dict[str, KeyFile] = {}
    problems: list[str] = []
    # A backup that begins meanwhile writes files with other names, and removes these.
    while (paths := _list_files(files, temporary=False)) != listed:
        listed = paths
        copies = {}
        problems = []
        for path in paths:
            try:
                copies[path] = _decode(files.read(path), cluster_id)
            except ArchivedError as error:
                problems.append(error.message)
            except DataLossError as error:
                problems.append(f"{files.name}/{path} {error.message}")
    return copies, problems


def _decode(file: bytes | None, cluster_id: int) -> KeyFile:
    if file is None:
        raise DataLossError("is missing")
    body = file[_CHECKSUM_BYTES:]
    if hashlib.sha256(body).digest() != file[:_CHECKSUM_BYTES]:
        raise DataLossError("is damaged: its content does not match its checksum")
    try:
        content = msgspec.msgpack.decode(body, type=KeyFile)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataLossError(f"can't be read, though its checksum matches: {error}") from error
    if content.cluster_id != cluster_id:
        raise DataLossError(f"holds the keys of cluster {content.cluster_id:016x}, not of {cluster_id:016x}")
    return content


def _paths(writer: int) -> list[str]:
    return [f"{FOLDER}/{writer:020}-{name}" for name in _COPIES]


def _list_files(files: Files, *, temporary: bool) -> dict[str, int]:
    """Return the token of the writer of each file, by path."""
    found = filter(None, map(_PATH.fullmatch, files.list(FOLDER)))
    return {match[0]: int(match[1]) for match in found if temporary or not match[2]}
