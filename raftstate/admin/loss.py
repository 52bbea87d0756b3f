"""The check for loss that each copy of a store runs first: a backup, a move and an export.

Most damage fails the read that meets it, and a client refuses a store that can't be opened whole. But damage
in a SQLite file can hide keys from all reads, so a copy would silently lack them.
"""

from __future__ import annotations

from contextlib import closing

from raftstate._util.threads import to_thread
from raftstate.client import AsyncClient
from raftstate.client.connection.engine import SQLITE, engine_of

_BUSY_S = 30.0


async def check_for_loss(client: AsyncClient, *, for_watch: bool = False) -> None:
    """Raise `DataLossError` if a store has lost keys that reads would pass over. This writes nothing.

    `for_watch`: also raise if a key's last change is damaged or gone. A read of that key would notice, but a
    watch might skip it.
    """
    if engine_of(client.endpoints) is SQLITE:
        await to_thread(_verify_file, client.endpoints[0].removeprefix(SQLITE.scheme), for_watch)


def _verify_file(path: str, for_watch: bool) -> None:
    from raftstate.engines.sqlite import hidden_keys
    from raftstate.engines.sqlite.connection import Connection
    from raftstate.engines.sqlite.snapshot import Snapshot

    with closing(Connection(path, _BUSY_S)) as connection:
        if connection.has_store():
            with connection as db:
                db.execute("begin")
                check = hidden_keys.check_all if for_watch else hidden_keys.check_keys
                check(Snapshot(db))
