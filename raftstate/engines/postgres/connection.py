"""One connection to the database, on an event loop.

psycopg only opens it. Statements go through its wrapper of libpq, because psycopg cancels a statement when
its task is cancelled. A cancelled wait for a standby would count as a commit, although the standby lacks it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from raftstate._util.inherited import leave_to_parent
from raftstate._util.threads import to_thread
from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.postgres import restores
from raftstate.engines.postgres.database import ON_STANDBY, TRANSIENT, Database, Seen
from raftstate.engines.postgres.messages import Reply, unpack
from raftstate.engines.postgres.statements import StatementError, select
from raftstate.engines.sql.changes import Pairs
from raftstate.errors import ClosedError

R = TypeVar("R", bound=Reply)

# libpq's codes for the fields of an error.
_SQLSTATE = ord("C")
_MESSAGE = ord("M")
_FUNCTION = ord("R")

_WRITING = ("write", "session")
"""The routines that change tables. The others need no guard: they show a restored store only after a write
has confirmed it.
"""
_GUARDED = "(case when {} then $1 else 'replaced_by_a_restore' end)::jsonb"
"""The argument of those routines. Without the store's sentinel, the cast fails, so the routine doesn't run.
"""
_BINARY = 1
_FLUSH_S = 0.001
"""The pause while the socket takes no more of a large request."""
_END_WITH_CLIENT = """
    do $$ begin
        if pg_backend_pid() = {pid} then
            set tcp_user_timeout = '10s';
            set client_connection_check_interval = '500ms';
        end if;
    exception when invalid_parameter_value then
        null;  -- the server's system can't check connections
    end $$;
    select pg_backend_pid()
"""
"""Ends a reading backend whose client has left, or takes no more data. A pooler's backends are not ours."""


class SessionEndedError(Exception):
    """The database does not know the session of a write. Nothing was run."""


class OverLimitError(Exception):
    """A command exceeded a limit while it ran. Nothing of its call was applied."""

    def __init__(self, serial: int, refusal: str) -> None:
        super().__init__(refusal)
        self.serial = serial
        self.refusal = refusal


class Connection:
    """A connection that opens when it is needed, and again after it broke. Calls take turns.

    A cancelled call goes on in the database, and the next one waits for its end. Closing the connection would
    not end a wait for a standby, and retries would use up the server's connections.

    Args:
        database: where to connect.
        on_notify: called with the text of each notification about changes, and with "" if the connection
            breaks. None: don't listen.
    """

    def __init__(self, database: Database, on_notify: Callable[[str], None] | None = None) -> None:
        self._database = database
        self._on_notify = on_notify
        self._loop = asyncio.get_running_loop()
        self._turn = asyncio.Lock()
        self._has_input = asyncio.Event()
        self._opening: asyncio.Future[Any] | None = None
        self._psycopg: Any = None
        self._socket = -1
        self._sentinel = 0
        """The store's sentinel when this connection was opened; see `restores`."""
        self._busy_since: float | None = None
        self._warning = ""
        self._is_closed = False
        self.is_listening = False
        """Whether notifications arrive. They don't through a pooler."""

    async def open(self) -> None:
        """Connect, if necessary. Raises `ClosedError`, and errors as `Database.connect` does."""
        self._database.check()
        if self._psycopg is None and not self._is_closed:
            if self._opening is None:
                if failure := self._database.logins.recent_failure():
                    raise self._database.unavailable(failure)
                self._opening = to_thread(self._connect)
                self._opening.add_done_callback(self._adopt)
            await asyncio.shield(self._opening)
        if self._is_closed:
            raise ClosedError("the client was closed")

    async def call(self, routine: str, request: dict[str, Any], kind: type[R]) -> tuple[R, Pairs]:
        """Call a function or the procedure of the schema. Return its reply, and the pairs that it refers to.

        Raises `RpcFailure`, `SessionEndedError`, `OverLimitError`, or a `RaftstateError`.
        """
        database = self._database
        async with self._turn:
            if self._busy_since is not None:
                await self._result()
            await self.open()
            seen = database.seen
            message = msgspec.json.encode(
                {"seen": {"epoch": seen.epoch, "revision": seen.revision}, **request}
            )
            verb = "call" if routine == "write" else "select * from"
            argument = (
                _GUARDED.format(restores.has_sentinel_sql(self._sentinel)) if routine in _WRITING else "$1"
            )
            self._send(f'{verb} "{database.url.schema}".{routine}({argument})'.encode(), message)
            result = await self._result()
            if not result.ntuples:
                error = StatementError.of(result)
                if error.sqlstate and not error.sqlstate.startswith(TRANSIENT):
                    await self._require_sentinel()
                raise self._error_of(error, seen)
            if self._warning:
                raise database.unavailable(self._warning)
            try:
                reply = msgspec.json.decode(result.get_value(0, 0), type=kind)
            except msgspec.ValidationError:  # empty tables give nulls
                await self._require_sentinel()
                raise
        if not database.note(reply.head, seen):
            raise database.unavailable("the server has restarted")
        return reply, unpack(result.get_value(0, 1) or b"")

    async def _require_sentinel(self) -> None:
        """Connect again and raise if a restore has begun. It may cause any error, and that would mislead."""
        self._send(f"select where {restores.has_sentinel_sql(self._sentinel)}".encode())
        if not (await self._result()).ntuples:
            self._disconnect()
            await self.open()
            raise self._database.unavailable("the store was restored")

    def drop_if_silent(self, seconds: float) -> None:
        """Disconnect if a statement has run for this long. The next call connects again."""
        if self._busy_since is not None and self._loop.time() - self._busy_since >= seconds:
            self._disconnect()

    def close(self) -> None:
        """Disconnect for good."""
        self._is_closed = True
        self._disconnect()

    async def wait_closed(self) -> None:
        """Wait for an attempt to connect that is still under way, so that it leaves no connection behind."""
        if self._opening is not None and self._loop is asyncio.get_running_loop():
            await asyncio.wait([self._opening], timeout=1)

    def _connect(self) -> Any:
        """Runs on a thread."""
        connection = self._database.connect()
        try:
            self._sentinel = self._database.prepare(connection)
            self._set_up(connection)
        except BaseException as error:
            connection.close()
            if isinstance(error, StatementError):
                raise self._database.error_of(error.sqlstate, error.text) from None
            raise
        if self._is_closed:  # the event loop may have ended, too
            connection.close()
        return connection

    def _set_up(self, connection: Any) -> None:
        """Runs on a thread, after the login. Raises `StatementError`."""
        url = self._database.url
        pid = connection.info.backend_pid
        # A pooler invents a pid. It would give our notifications to the next user of the connection.
        is_direct = int(select(connection, _END_WITH_CLIENT.format(pid=pid))) == pid
        self.is_listening = is_direct and self._on_notify is not None and url.poll_s is None
        if self.is_listening:
            channel = select(connection, f'select quote_ident(channel) from "{url.schema}".meta')
            select(connection, f"listen {channel}")

    def _adopt(self, opening: asyncio.Future[Any]) -> None:
        self._opening = None
        if opening.cancelled():
            return
        if (error := opening.exception()) is not None:  # `open` raises it
            if isinstance(error, RpcFailure):
                self._database.logins.note_failure(error.text)
            return
        connection = opening.result()
        if self._is_closed:
            connection.close()
            return
        self._socket = connection.fileno()
        self._psycopg = connection
        connection.pgconn.notice_handler = self._on_notice
        leave_to_parent(connection)
        self._loop.add_reader(self._socket, self._on_readable)

    def _disconnect(self) -> None:
        connection, self._psycopg = self._psycopg, None
        self._busy_since = None
        if connection is not None:
            if not self._loop.is_closed():
                self._loop.remove_reader(self._socket)
                self._has_input.set()
            connection.close()

    def _on_notice(self, notice: Any) -> None:
        """Note a cancelled wait for a standby. Other warnings, such as about vacuum, don't fail a call."""
        if (notice.error_field(_SQLSTATE), notice.error_field(_FUNCTION)) == (b"01000", b"SyncRepWaitForLSN"):
            self._warning = notice.error_field(_MESSAGE).decode(errors="replace")

    def _on_readable(self) -> None:
        import psycopg

        pgconn = self._psycopg.pgconn
        texts = []
        try:
            pgconn.consume_input()
            while notification := pgconn.notifies():
                texts.append(notification.extra.decode())
        except psycopg.Error:
            self._disconnect()
            texts.append("")
        self._has_input.set()
        if self._on_notify is not None:
            for text in texts:
                self._on_notify(text)

    def _send(self, statement: bytes, *arguments: bytes) -> None:
        import psycopg

        if self._psycopg is None:
            raise self._database.unavailable("the connection broke")
        self._warning = ""
        self._busy_since = self._loop.time()
        try:
            self._psycopg.pgconn.send_query_params(statement, arguments, result_format=_BINARY)
        except psycopg.Error:
            self._disconnect()  # `_result` reports it

    async def _result(self) -> Any:
        """Wait for the end of the running statement. Raises `RpcFailure` if the connection breaks."""
        import psycopg

        connection = self._psycopg
        result = None
        try:
            while connection is not None and connection is self._psycopg:
                pgconn = connection.pgconn
                if pgconn.flush():
                    await asyncio.sleep(_FLUSH_S)
                elif pgconn.is_busy():
                    self._has_input.clear()
                    await self._has_input.wait()
                elif (latest := pgconn.get_result()) is not None:
                    result = latest  # an error may follow the rows, if the commit fails
                else:
                    self._busy_since = None
                    return result
        except psycopg.Error:
            self._disconnect()
        if self._is_closed:
            raise ClosedError("the client was closed")
        raise self._database.unavailable("the connection broke")

    def _error_of(self, error: StatementError, seen_at_request: Seen) -> Exception:
        if error.sqlstate == "RS001":
            self._database.note_loss(seen_at_request)
            return self._database.unavailable(error.text)
        if error.sqlstate == "RS002":
            return SessionEndedError()
        if error.sqlstate == "RS003":
            return OverLimitError(int(error.detail), error.text)
        if error.sqlstate in ON_STANDBY:  # another server may lead
            self._disconnect()
            self._database.logins.note_failure(error.text)
        return self._database.error_of(error.sqlstate, error.text)
