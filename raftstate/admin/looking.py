"""Lets commands and UI pages read a store without creating its folder, file, schema or encryption keys."""

from __future__ import annotations

import os
from contextlib import closing, suppress

from raftstate._util.permissions import entries, is_root, require_access
from raftstate.client import AsyncClient
from raftstate.client.connection.engine import POSTGRES, SQLITE, engine_of
from raftstate.client.connection.url import folder_of, parse_url
from raftstate.errors import FailedPreconditionError, NoLeaderError


def missing_store(url: str | None) -> str:
    """Return the name of a folder or a database that has no store yet; empty: it has one, or may have."""
    parsed = parse_url(url)
    if parsed.postgres is not None:
        from raftstate.engines.postgres.database import Database

        return parsed.postgres.endpoint if Database(parsed.postgres).lacks_store() else ""
    if parsed.sqlite:
        from raftstate.engines.sqlite.connection import Connection

        # A client retries a passing error, and explains it.
        with closing(Connection(parsed.sqlite, busy_s=1)) as connection, suppress(NoLeaderError):
            return "" if connection.has_store() else parsed.sqlite
    if not engine_of(parsed.endpoints).has("folder"):
        return ""
    folder, _ = folder_of(parsed.endpoints[0])
    require_access(folder, write=False)  # a folder looks missing to a user who may not enter its parent
    is_missing = not os.path.exists(folder) or (folder.is_dir() and not entries(folder))
    if not is_missing:
        return ""
    from raftstate.config.embedded import has_data_elsewhere

    return "" if has_data_elsewhere(folder) else str(folder)


def require_store(url: str | None) -> None:
    """Raise `FailedPreconditionError` if a folder or a database has no store yet."""
    location = missing_store(url)
    if location:
        raise FailedPreconditionError(
            f"there is no store in {location}; check the URL, and give a folder by its absolute path",
            field="url",
        )


def require_store_of_others(url: str | None) -> None:
    """Do the same as `require_store`, but only for a folder in another user's place. That user's program
    could not open a store that root has made there.
    """
    endpoints = parse_url(url).endpoints
    if engine_of(endpoints).has("folder"):
        folder, _ = folder_of(endpoints[0])
        nearest = next(filter(os.path.exists, (folder, *folder.parents)))
        if is_root() and nearest.stat().st_uid != 0:
            require_store(url)


def allow_making(client: AsyncClient, is_allowed: bool) -> None:
    """Say whether a client may give an empty store its schema and its first keys. A write needs both."""
    if client.encryption is not None:
        from raftstate.encryption.keys import Keys

        assert isinstance(client.encryption, Keys)
        client.encryption.may_begin = is_allowed
    if engine_of(client.endpoints) is POSTGRES:
        from raftstate.engines.postgres import PostgresStore

        assert isinstance(client._transport, PostgresStore)
        client._transport.database.may_make_store = is_allowed
    elif engine_of(client.endpoints) is SQLITE:
        from raftstate.engines.sqlite import SqliteStore

        assert isinstance(client._transport, SqliteStore)
        client._transport.may_make_store = is_allowed
