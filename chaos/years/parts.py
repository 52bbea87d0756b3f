"""The table of all parts. A part's name says what it repeats, and on which store."""

from __future__ import annotations

from dataclasses import dataclass, replace

from chaos.years import stores
from chaos.years.activities import Activity, frameworks, jobs, keys, nodes, short, things, tools
from chaos.years.moments import Program


@dataclass(frozen=True)
class Part:
    """Some activities on one store."""

    store: type[stores.Store]
    activities: tuple[Activity, ...]
    repetitions: int
    """In each round."""
    is_encrypted: bool = False
    has_users: bool = False
    has_only_moments: bool = False
    """No client lives long, and nobody runs `upkeep`."""
    only_writer: Program | None = None
    """This program also writes while the store rests, because any other would do the clean-up for it."""

    def obstacle(self) -> str:
        """Return why this machine can't run the part; empty: it can."""
        return self.store.obstacle()


_MODELS = (*jobs.ALL, *things.ALL, tools.PAGES, replace(keys.PUTS, prepare=(tools.start_backup,)))
_ENCRYPTED = (*_MODELS, replace(keys.CLIENTS, times=0.25, prepare=(things.forget_owners,)))
_SECURE = (nodes.KILLED, replace(keys.CLIENTS, times=0.5), nodes.USERS, tools.LOGINS)

_QUIET_BACKUP = (replace(keys.PUTS, prepare=(tools.start_quiet_backup,)),)


def _one_program(store: type[stores.Store], program: Program, repetitions: int) -> Part:
    return Part(store, short.ONLY_WRITER, repetitions, has_only_moments=True, only_writer=program)


# The longest parts come first, so that the run doesn't end with one of them alone.
PARTS = {
    "members-nodes": Part(stores.Nodes, nodes.CHANGES, 2),
    "moments-folder": Part(stores.FolderByBytes, short.ALL, 160, has_only_moments=True),
    "moments-postgres": Part(stores.Postgres, short.ALL, 104, has_only_moments=True),
    "moments-nodes": Part(stores.Nodes, short.ALL, 120, has_only_moments=True),
    "models-postgres": Part(stores.Postgres, _MODELS, 48),
    "frameworks-postgres": Part(stores.Postgres, frameworks.ALL, 32),
    "models-encrypted": Part(stores.Sqlite, _ENCRYPTED, 48, is_encrypted=True),
    "models-nodes": Part(stores.Nodes, _MODELS, 48),
    "frameworks-nodes": Part(stores.Nodes, frameworks.ALL, 32),
    "keys-nodes": Part(stores.Nodes, (nodes.KILLED, *nodes.OTHER_PORTS, *keys.ALL), 64),
    "keys-tls": Part(stores.SecureNodes, _SECURE, 64, has_users=True),
    "keys-postgres": Part(stores.Postgres, keys.ALL, 64),
    "models-folder": Part(stores.Folder, _MODELS, 48),
    "models-sqlite": Part(stores.Sqlite, _MODELS, 48),
    "frameworks-folder": Part(stores.Folder, frameworks.ALL, 32),
    "frameworks-sqlite": Part(stores.Sqlite, frameworks.ALL, 32),
    "moments-sqlite": Part(stores.Sqlite, short.ALL, 320, has_only_moments=True),
    "commits-postgres": _one_program(stores.Postgres, short.commit_with_an_application, 20),
    "kills-sqlite": _one_program(stores.Sqlite, short.write_and_be_killed, 100),
    "backups-sqlite": Part(stores.Sqlite, _QUIET_BACKUP, 16),
    "keys-folder": Part(stores.Folder, keys.ALL, 64),
    "keys-sqlite": Part(stores.Sqlite, keys.ALL, 64),
}
QUICK = ("moments-folder", "keys-nodes", "models-sqlite")
QUICK_SCALE = 0.4
"""The parts of `--quick`, and the factor for their repetitions."""
