"""The setting `auto_recover`: a lone node checks all its data before it starts, and recovers it if damaged.

The recovery is the command `raftstate recover`, in a process of its own. It needs the models, of which a node
knows nothing, and much memory, which the user's program should not keep.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing

from raftstate._util.logs import get_logger
from raftstate.config.folder import locked_folder
from raftstate.config.settings import NodeSettings
from raftstate.errors import DataLossError, FailedPreconditionError
from raftstate.server.app.stores import Stores, is_sole
from raftstate.server.machine.verify import check_state
from raftstate.server.node.members.member_cache import noted_members
from raftstate.server.storage.directory import RECOVERING, DataDirectory

log = get_logger("raftstate.server.opening")


def recover_if_damaged(settings: NodeSettings) -> None:
    """Recover a node's data if its settings ask for that. Read the settings again afterwards.

    Raises `DataLossError` if the recovery fails, and the errors of a start.
    """
    file, data = settings.config_file, settings.data_path
    if not settings.auto_recover or file is None or not os.path.exists(data / "identity"):
        return
    if settings.join or not is_sole(settings, noted_members(data, settings.cluster.cluster_id)):
        return
    with locked_folder(file.parent):  # programs that start together take turns
        damage = _damage(settings)
        if damage is None:
            return
        backup = ["--backup", settings.auto_recover_backup] if settings.auto_recover_backup else []
        done = subprocess.run(
            [sys.executable, "-P", "-m", "raftstate", "recover", str(file.parent), "--accept-loss", *backup],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
            check=False,
        )
    if done.returncode:
        raise DataLossError(f"{damage}. The automatic recovery has failed: {done.stderr.strip()}")
    # The report names keys, and no erase reaches a log.
    log.error("damaged data were recovered", damage=damage, report=f"{data}/aside-damaged-*/lost.txt")


def _damage(settings: NodeSettings) -> str | None:
    """Return what is damaged; None: nothing, or another process uses the data."""
    try:
        with closing(DataDirectory.open(settings.data_path, for_recovery=True)) as directory:
            if (directory.path / RECOVERING).exists():
                return "a recovery was interrupted"
            directory.share()  # so that a program which has had its turn waits, as for a host
            stores = Stores(settings, directory, suspect=True, with_reserve=False)
            with closing(stores), stores.state.read() as tables:
                check_state(tables)
    except DataLossError as error:
        return error.message
    except FailedPreconditionError as error:
        if "pid" not in error.detail:
            raise
    return None
