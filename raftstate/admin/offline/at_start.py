"""The program that recovers a folder for a node that starts; `server.app.auto_recover` runs it.

Its arguments are the folder, "recover" or "finish", the location of the backups, and the name of the starting
program's master key. The last two may be empty. It asks that program for the keys, through its pipes. So they
appear in no environment, and any function can be their source.
"""

from __future__ import annotations

import sys
from pathlib import Path

from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.offline.find import find
from raftstate.admin.offline.recover import recover
from raftstate.admin.offline.salvage import report
from raftstate.encryption.keyring import Keyring
from raftstate.errors import RaftstateError
from raftstate.server.app.auto_recover import KEY_REQUEST


def _ask_for_key(name: str) -> bytes | None:
    print(f"{KEY_REQUEST}{name}", flush=True)  # noqa: T201 - the parent reads it
    return bytes.fromhex(sys.stdin.readline()) or None


def _run(folder: str, task: str, backup: str, key_name: str) -> None:
    keys = Keyring(_ask_for_key, key_name, source="the program's keyring") if key_name else None
    data, settings = find(Path(folder))
    if task == "finish" and settings is not None:
        list(report.finish(data, settings.cluster.cluster_id, settings.member, keys))
    else:
        recover(Path(folder), Catalog(open_location(backup)) if backup else None, keys)


if __name__ == "__main__":
    try:
        _run(*sys.argv[1:])
    except RaftstateError as error:
        sys.exit(error.message)
