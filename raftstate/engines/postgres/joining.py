"""Adds the writes of `together` to an application's own transaction; `sql/joining.sql` runs them.

The application's connection may be one of psycopg, Django or SQLAlchemy. Statements go through that library,
so it knows of the transaction, and raises its own errors. None of these libraries is imported here unless the
application uses it.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from raftstate.client.together import Written
from raftstate.client.txn import TxnCommand
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.messages import command_json
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.pb.v1 import pipeline_pb2

_pending: WeakKeyDictionary[object, dict[int, tuple[str, list[Written]]]] = WeakKeyDictionary()
"""For each connection and store: the id of its latest transaction, and the writes of each command in it. The
database tells how many of them still wait, because the application may have rolled back to a savepoint.
"""


class _State(msgspec.Struct):
    """See the function `joined`."""

    store: int
    isolation: str
    transaction: str
    pending: int


class _Joining:
    """What does not depend on whether the connection blocks."""

    def __init__(self, database: Database, connection: object) -> None:
        self._database = database
        self._connection: Any = connection
        self._begin = f'select "{database.url.schema}".joined()'
        self._add = f'select "{database.url.schema}".add_pending(%s)'
        self._commands: list[Written] = []
        self._place = 0
        """The number of earlier commands that this call has seen."""

    def _earlier(self, owner: object, reply: str) -> Written:
        """Check the state of the transaction, and return its earlier writes. `owner`: the real connection."""
        state = msgspec.json.decode(reply, type=_State)
        if state.store != self._database.store_id:
            raise InvalidArgumentError(
                f"this connection leads to another database than {self._database.url.endpoint}",
                field="connection",
            )
        if state.isolation != "read committed":
            raise FailedPreconditionError(
                f"together(connection=...) needs a transaction with READ COMMITTED; this one has"
                f" {state.isolation.upper()}, so its commit would not see the store's newest state"
            )
        by_store = _pending.setdefault(owner, {})
        transaction, commands = by_store.get(state.store, ("", []))
        self._commands = commands if transaction == state.transaction else []
        by_store[state.store] = state.transaction, self._commands
        del self._commands[state.pending :]
        self._place = len(self._commands)
        return {key: row for written in self._commands for key, row in written.items()}

    def _message(self, command: TxnCommand) -> str:
        message = pipeline_pb2.Command()
        command.fill(message)
        request = {"seen": self._database.seen._asdict(), "commands": [command_json(message)]}
        return msgspec.json.encode({"place": self._place, **request}).decode()

    def _note(self, is_added: bool | None, written: Written) -> None:
        """Remember an added command. One that has not seen all earlier ones could overwrite their writes."""
        if not is_added:
            raise FailedPreconditionError(
                "this call of together() has not seen another one in the same transaction; nothing was added."
                " Make such calls one after the other, and give them the same object as connection"
            )
        self._commands.append(written)


class Joined(_Joining):
    """Implements `together.Transaction`."""

    def begin(self) -> Written:
        """See `together.Transaction.begin`."""
        return self._earlier(*self._select(self._begin))

    def add(self, command: TxnCommand, written: Written) -> None:
        """See `together.Transaction.add`."""
        _, is_added = self._select(self._add, self._message(command))
        self._note(is_added, written)

    def _select(self, sql: str, *arguments: str) -> tuple[object, Any]:
        """Return the real connection, and the one value that a statement returns."""
        import psycopg

        connection = self._connection
        if isinstance(connection, psycopg.Connection):
            with psycopg.Cursor(connection, row_factory=psycopg.rows.scalar_row) as cursor:
                return connection, cursor.execute(sql, arguments).fetchone()
        if getattr(connection, "vendor", None) == "postgresql":  # Django's, or its proxy for the thread's own
            with connection.cursor() as cursor:
                cursor.execute(sql, arguments)
                return connection.connection, cursor.fetchone()[0]
        if hasattr(connection, "get_bind") and not hasattr(connection, "run_sync"):  # a session of SQLAlchemy
            connection = connection.connection()
        if hasattr(connection, "exec_driver_sql") and not hasattr(connection, "run_sync"):
            return connection, connection.scalar(*_for_sqlalchemy(sql, arguments))
        raise _unknown(connection, "a Connection of psycopg, Django or SQLAlchemy, or a Session")


class AsyncJoined(_Joining):
    """Implements `together.AsyncTransaction`."""

    async def begin(self) -> Written:
        """See `together.Transaction.begin`."""
        return self._earlier(*await self._select(self._begin))

    async def add(self, command: TxnCommand, written: Written) -> None:
        """See `together.Transaction.add`."""
        _, is_added = await self._select(self._add, self._message(command))
        self._note(is_added, written)

    async def _select(self, sql: str, *arguments: str) -> tuple[object, Any]:
        import psycopg

        connection = self._connection
        if isinstance(connection, psycopg.AsyncConnection):
            async with psycopg.AsyncCursor(connection, row_factory=psycopg.rows.scalar_row) as cursor:
                return connection, await (await cursor.execute(sql, arguments)).fetchone()
        if hasattr(connection, "sync_session"):
            connection = await connection.connection()
        if hasattr(connection, "sync_connection"):
            return connection.sync_connection, await connection.scalar(*_for_sqlalchemy(sql, arguments))
        raise _unknown(connection, "an AsyncConnection of psycopg or SQLAlchemy, or an AsyncSession")


def _for_sqlalchemy(sql: str, arguments: tuple[str, ...]) -> tuple[Any, dict[str, str]]:
    from sqlalchemy import text

    return text(sql.replace("%s", ":message")), dict(zip(["message"], arguments, strict=False))


def _unknown(connection: object, wanted: str) -> InvalidArgumentError:
    got = f"{type(connection).__module__}.{type(connection).__name__}"
    return InvalidArgumentError(
        f"for this client, connection must be {wanted}; got {got}", field="connection"
    )
