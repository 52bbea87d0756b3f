"""Adds the writes of `together` to an application's own transaction; `sql/joining.sql` runs them.

The application's connection may be one of psycopg, Django or SQLAlchemy. Statements go through that library,
so it knows of the transaction, and raises its own errors. None of these libraries is imported here unless the
application uses it.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakKeyDictionary

import msgspec
from typing_extensions import override

from raftstate.client.connection.clock_check import conclude, may_hold_time
from raftstate.client.connection.errors import as_error
from raftstate.client.connection.methods import GET
from raftstate.client.runtime.borrowing import Blocking, Loan
from raftstate.client.together import Transaction, Written
from raftstate.client.txn import TxnCommand
from raftstate.engines.postgres import restores, schema
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.login import has_address
from raftstate.engines.postgres.messages import (
    Head,
    Json,
    Result,
    command_json,
    get_json,
    pairs_of,
    range_json,
    unpack,
)
from raftstate.engines.sql.refusals import refusal
from raftstate.errors import (
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    NoLeaderError,
    WrongClusterError,
)
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.protocol.clocks import Clocks, Sample, boot_s, booted_at_s

if TYPE_CHECKING:
    from raftstate.client.async_client import AsyncClient

T = TypeVar("T")

_ANY_GET = kv_pb2.GetRequest(key=b"\x07together", consistency=common_pb2.CONSISTENCY_LINEARIZABLE)
"""A read that is made only for the store's state."""
_UPKEEP_S = 1.0
"""How long to wait for upkeep, which needs the client's own connections. A pooler may have none left."""
_SETTLE_S = 1.0
"""A statement may outlast a short timeout by this much. The server ends its wait for a lock after 250 ms."""
_QUERY_CANCELED = "57014"
_NO_SUCH_SCHEMA = "3F000"
_UNCONFIRMED_MAX = 1_000
"""After this many commits of applications alone, upkeep is due, because they delete no history."""


class _Added(msgspec.Struct):
    """The commands that wait for the commit of one transaction."""

    transaction: str
    rows: Written = {}
    """The writes of all these commands."""
    commands: list[tuple[Written, Written]] = []
    """For each command: its writes, and the earlier writes that it replaces."""

    def roll_back_to(self, count: int) -> None:
        """Keep only the first `count` commands. The application has undone the others with a savepoint."""
        while len(self.commands) > count:
            written, replaced = self.commands.pop()
            for key in written:
                del self.rows[key]
            self.rows |= replaced


_pending: WeakKeyDictionary[object, dict[int, _Added]] = WeakKeyDictionary()
"""The latest transaction of each connection and store."""


class _State(msgspec.Struct):
    """The result of the SQL function `joined`: what a client must know before it adds a command."""

    store: int
    isolation: str
    transaction: str
    pending: int


class _Read(msgspec.Struct):
    """See the function `joined_read`. After an error, it has only `sqlstate`, and perhaps `state`."""

    sqlstate: str = ""
    state: _State | None = None
    head: Head | None = None
    shown: int = 0
    result: Result = msgspec.field(default_factory=Result)
    pairs: str = ""


class Joined(Transaction):
    """Implements `together.Transaction`. `blocking`: None for a connection for asyncio."""

    def __init__(self, database: Database, connection: object, loan: Loan, blocking: Blocking | None) -> None:
        self._database = database
        self._connection = connection
        self._loan = loan
        self._blocking = blocking
        self._statement_lock = asyncio.Lock()
        self._statement: asyncio.Task[Any] | None = None
        """The latest statement, on a connection for asyncio."""
        self._timeout_s = 0.0
        self._clocks = Clocks()
        """The client's, after `begin`."""
        self._is_over = False
        """Whether the attempt has ended. Reads that outlive it must leave the connection alone."""
        self._is_alone = False
        """Whether the client's own connections have failed to answer during this call."""
        self._added = _Added("")
        self._earlier_count = 0
        """The number of earlier commands that this call has seen."""

    @override
    async def begin(self, client: AsyncClient, timeout_s: float) -> tuple[int, Written]:
        database = self._database
        self._timeout_s = timeout_s
        self._is_over = False
        database.check()
        self._loan.end()
        clocks = client._clocks
        self._clocks = clocks
        # A jump of this machine's clock shows without a request, so clocks that agree are asked only once.
        if not clocks.is_compared or (clocks.apart_ms and clocks.is_stale):
            await self._compare_clocks()
        read_outside = partial(client._read, GET, _ANY_GET)
        if not database.store_id and not await self._find_store():
            await read_outside(timeout_s)
        version = database.version
        if version <= 1:  # this role may not upgrade it, but its owner may have since
            _, version = await self._installed_version()
        if version <= 1:  # it lacks `joined_read`
            raw_connection, reply = await self._call("joined")
            self._apply_state(raw_connection, msgspec.json.decode(reply, type=_State))
            self._check_store(client)
            return (await read_outside(timeout_s)).header.revision, self._added.rows
        head, found = await self._read(get_json(_ANY_GET), timeout_s, read_outside)
        database.version = max(database.version, version)  # only now is it known to be the right database
        self._check_store(client)
        revision = found.shown
        is_due = not head.revision or head.lease_due_ms <= 0 or revision > head.revision + _UNCONFIRMED_MAX
        # One sweep may delete less than so many commits have written.
        is_sweep_unfinished = head.is_sweep_due and head.swept < head.compacted
        if (is_due or is_sweep_unfinished) and not self._is_alone:
            # The upkeep goes on in the background, or with the next call.
            with suppress(DeadlineError, NoLeaderError):
                revision = max(revision, (await read_outside(min(_UPKEEP_S, timeout_s))).header.revision)
        self._loan.begin(self._borrowed_read)
        return revision, self._added.rows

    @override
    async def add(self, command: TxnCommand, written: Written) -> None:
        if self._clocks.is_over_limit and may_hold_time(command):
            booted_s = booted_at_s()
            await self._compare_clocks()
            self._clocks.require_within_limit(booted_s)
        commands = [_as_json(command)]
        deadline = time.monotonic() + self._timeout_s
        while not await self._run_shielded(self._try_to_add(commands, written)):
            if time.monotonic() >= deadline:
                raise self._locked_error("nothing was added", self._timeout_s)

    @override
    async def can_guard(self) -> bool:
        """In autocommit, each statement has another transaction."""
        is_writable = "current_setting('transaction_read_only') = 'off'"
        _, transaction = await self._select(
            f"select case when {is_writable} then pg_current_xact_id()::text end"
        )
        return bool(transaction == self._added.transaction)

    @override
    async def wait_idle(self) -> None:
        """A connection that stays silent gets a real cancel."""
        self._is_over = True
        timer = asyncio.get_running_loop().call_later(self._timeout_s + _SETTLE_S, self._cancel_statement)
        try:
            async with self._statement_lock:
                pass
        finally:
            timer.cancel()
            self._cancel_statement()  # it still runs only if this wait was cancelled, too

    def _cancel_statement(self) -> None:
        if self._statement is not None:
            self._statement.cancel()

    async def _compare_clocks(self) -> None:
        """Ask through the application's connection, because the client's own may get no slot in a pool."""
        asked_s = boot_s()
        _, wall_clock_ms = await self._select("select (1000 * extract(epoch from clock_timestamp()))::int8")
        if (sample := Sample.of(int(wall_clock_ms), asked_s)) is not None:
            self._clocks.note(1, sample)  # the id that its status has, too
        conclude(self._clocks)

    async def _find_store(self) -> bool:
        """Return whether the application's connection certainly leads to a new client's store."""
        _, isolation = await self._select("show transaction_isolation")
        _check_isolation(isolation)  # an old snapshot would not even find a schema that is made now
        raw_connection, version = await self._installed_version()
        if version != schema.VERSION or not has_address(self._database.url, *_address_of(raw_connection)):
            return False
        self._database.version = version
        return True

    async def _installed_version(self) -> tuple[object, int]:
        """Return the real connection, and the schema's version; 0: it is the first one, or missing."""
        raw_connection, has_version = await self._select(schema.has_version_sql(self._database.url.schema))
        return await self._call("store_version") if has_version else (raw_connection, 0)

    def _check_store(self, client: AsyncClient) -> None:
        database = self._database
        if client._cluster_id not in (0, database.store_id):
            raise WrongClusterError(
                f"{database.url.endpoint} is store {database.store_id:016x}, not {client._cluster_id:016x}"
            )

    async def _borrowed_read(
        self, request: kv_pb2.GetRequest | kv_pb2.RangeRequest, timeout_s: float
    ) -> kv_pb2.GetResponse | kv_pb2.RangeResponse:
        """Answer a get or a range through the application's connection."""
        operation = get_json(request) if isinstance(request, kv_pb2.GetRequest) else range_json(request)
        head, found = await self._read(operation, timeout_s)
        result = found.result
        header = msgspec.structs.replace(head, revision=found.shown).header()
        if result.refusal:
            raise as_error(refusal(result.refusal, request.revision, head.compacted, found.shown))
        kvs = pairs_of(result.ids, unpack(bytes.fromhex(found.pairs)))
        if isinstance(request, kv_pb2.GetRequest):
            return kv_pb2.GetResponse(header=header, kv=kvs[0] if kvs else None)
        return kv_pb2.RangeResponse(header=header, kvs=kvs, more=result.more, count=result.count)

    async def _read(
        self,
        operation: Json,
        timeout_s: float,
        read_outside: Callable[[float], Awaitable[object]] | None = None,
    ) -> tuple[Head, _Read]:
        """Read through the application's connection. An attempt's first read has `read_outside`.

        The connection may lead to a copy of the database. A copy has the same store id, but looks like a
        server that has restarted or lost commits. So in these cases, the first read also reads through the
        client's own connection. If the difference remains, the two lead to different databases.
        """
        database = self._database
        deadline = time.monotonic() + timeout_s
        with_state = read_outside is not None
        has_asked = False
        while True:
            seen = database.seen
            request = {"seen": seen._asdict(), "reads": [operation], "with_state": with_state}
            raw_connection, reply = await self._call("joined_read", msgspec.json.encode(request).decode())
            found = msgspec.json.decode(reply, type=_Read)
            if found.state is not None:  # first, because another store would seem to have lost commits
                self._apply_state(raw_connection, found.state)
            head = found.head
            is_lost = found.sqlstate == "RS001"
            is_other_epoch = head is not None and (head.is_restarted or head.epoch != seen.epoch)
            if read_outside is not None and database.store_id and (is_lost or is_other_epoch):
                if has_asked:
                    raise self._other_database_error()
                try:
                    await read_outside(timeout_s if is_lost else min(_UPKEEP_S, timeout_s))
                except (DeadlineError, NoLeaderError):
                    if head is None:
                        raise
                    self._is_alone = True
                    return head, found
                has_asked = True
            elif is_lost:
                database.note_loss(seen)
            elif found.sqlstate == _QUERY_CANCELED:
                raise DeadlineError(
                    f"{database.url.endpoint} has cancelled the read; check your statement_timeout"
                )
            elif found.head is None:
                if self._is_over or time.monotonic() >= deadline:
                    raise self._locked_error("the read was not answered", timeout_s)
            elif database.note(found.head, seen):
                return found.head, found

    def _locked_error(self, what: str, timeout_s: float) -> DeadlineError:
        where = self._database.url.endpoint
        return DeadlineError(f"{what} within {timeout_s:g} s: somebody has locked a table of {where}")

    def _other_database_error(self) -> InvalidArgumentError:
        message = f"this connection leads to another database than {self._database.url.endpoint}"
        return InvalidArgumentError(message, field="connection")

    async def _try_to_add(self, commands: list[Json], written: Written) -> bool:
        """Add a command and remember it. False: the table is locked, or a call has overtaken this one."""
        added = self._added
        position = self._earlier_count
        count = len(self._added.commands)
        has_unseen_writes = any(writes for writes, _ in added.commands[position:])
        if not (written and has_unseen_writes):
            position = max(position, count)  # only calls that both write can overwrite each other
        request = {"place": position, "timeout_ms": math.ceil(1e3 * self._timeout_s), "commands": commands}
        message = msgspec.json.encode(request | {"seen": self._database.seen._asdict()}).decode()
        _, is_added = await self._run_function("add_pending", message, lock=self._lock_sql())
        # None means that the command did not fit behind `position` earlier ones.
        if is_added is None and len(added.commands) > count:
            return False
        if is_added is None and not written:  # immediate triggers have already run the earlier commands
            raw_connection, reply = await self._run_function("joined")
            self._apply_state(raw_connection, msgspec.json.decode(reply, type=_State))
            return False
        if is_added is None:  # this call could overwrite writes that it has not seen
            raise FailedPreconditionError(
                "this call of together() has not seen another one in the same transaction; nothing was added."
                " Make such calls one after the other, and give them the same object as connection"
            )
        if is_added:
            added.commands.append((written, {key: added.rows[key] for key in written if key in added.rows}))
            added.rows |= written
        return bool(is_added)

    def _lock_sql(self) -> str:
        """Return a condition that locks `pending`. A restore then waits for the end of the transaction."""
        name = self._database.url.schema
        if self._database.version == 1:
            return f'not exists (select from "{name}".pending where false)'
        return f'"{name}".lock_pending()'

    async def _call(self, function: str, *message: str) -> tuple[object, Any]:
        return await self._run_shielded(self._run_function(function, *message))

    async def _run_function(self, function: str, *message: str, lock: str = "") -> tuple[object, Any]:
        """Call a function of a whole store. Raises `NoLeaderError` at once during a restore, because the
        application's locks could hold that up.
        """
        database = self._database
        sentinel = self._database.sentinel
        call = f'"{database.url.schema}".{function}({"%s" if message else ""})'
        while True:
            raw_connection, value = await self._run(
                restores.guarded_select_sql(sentinel, call, lock), *message
            )
            if value is not None:
                return raw_connection, value
            _, found = await self._run(restores.sentinel_sql(database.url.schema))
            if found <= 0:
                raise NoLeaderError(f"{database.url.endpoint}: {restores.REFUSAL}")
            if found == sentinel:
                return raw_connection, None
            database.sentinel = found
            sentinel = found

    async def _select(self, sql: str, *arguments: str) -> tuple[object, Any]:
        """Return the real connection, and the one value that a statement returns."""
        return await self._run_shielded(self._run(sql, *arguments))

    async def _run(self, sql: str, *arguments: str) -> tuple[object, Any]:
        try:
            if self._blocking is None:
                return await _select_async(self._connection, sql, arguments)
            raw_connection, value = await self._blocking(partial(_select, self._connection, sql, arguments))
        except Exception as error:
            # Django and SQLAlchemy wrap the driver's error. It keeps its class, because it has aborted the
            # application's transaction.
            if any(getattr(each, "sqlstate", "") == _NO_SUCH_SCHEMA for each in (error, error.__cause__)):
                error.add_note(
                    f"this connection may lead to another database than {self._database.url.endpoint}"
                )
            raise
        return raw_connection, value

    async def _run_shielded(self, statement: Coroutine[Any, Any, T]) -> T:
        """Let a statement end, even if its caller is cancelled.

        A driver would cancel it on the server, or close the connection. Both abort the transaction.
        """
        if self._blocking is not None:
            return await statement
        try:
            await self._statement_lock.acquire()
        except BaseException:
            statement.close()
            raise
        task = asyncio.create_task(statement, name="raftstate-joined")
        self._statement = task
        task.add_done_callback(self._on_statement_end)
        return await asyncio.shield(task)

    def _on_statement_end(self, statement: asyncio.Task[Any]) -> None:
        self._statement_lock.release()
        if not statement.cancelled():
            statement.exception()  # its caller raises it; without one, the next statement or the commit fails

    def _apply_state(self, raw_connection: object, state: _State) -> None:
        """Check the state of the transaction, and find its earlier commands."""
        if self._database.store_id not in (0, state.store):
            raise self._other_database_error()
        _check_isolation(state.isolation)
        by_store = _pending.setdefault(raw_connection, {})
        if state.store not in by_store or by_store[state.store].transaction != state.transaction:
            by_store[state.store] = _Added(state.transaction)
        self._added = by_store[state.store]
        self._added.roll_back_to(state.pending)
        self._earlier_count = len(self._added.commands)


def _as_json(command: TxnCommand) -> Json:
    message = pipeline_pb2.Command()
    command._fill(message)
    return command_json(message)


def _check_isolation(isolation: str) -> None:
    if isolation != "read committed":
        raise FailedPreconditionError(
            f"together(connection=...) needs a transaction with READ COMMITTED; this one has"
            f" {isolation.upper()}, so its commit would not see the store's newest state"
        )


def _select(connection: Any, sql: str, arguments: tuple[str, ...]) -> tuple[object, Any]:
    import psycopg

    if isinstance(connection, psycopg.Connection):
        with psycopg.Cursor(connection, row_factory=psycopg.rows.scalar_row) as cursor:
            # psycopg would prepare a repeated statement, which fails behind some poolers.
            return connection, cursor.execute(sql, arguments, prepare=False).fetchone()
    if getattr(connection, "vendor", None) == "postgresql":  # Django's, or its proxy for the thread's own
        with connection.cursor() as cursor:
            cursor.execute(sql, arguments)
            return connection.connection, cursor.fetchone()[0]
    if hasattr(connection, "get_bind") and not hasattr(connection, "run_sync"):  # a session of SQLAlchemy
        connection = connection.connection()
    if hasattr(connection, "exec_driver_sql") and not hasattr(connection, "run_sync"):
        return connection, connection.scalar(*_for_sqlalchemy(sql, arguments))
    raise _wrong_type_error(connection, "a Connection of psycopg, Django or SQLAlchemy, or a Session")


async def _select_async(connection: Any, sql: str, arguments: tuple[str, ...]) -> tuple[object, Any]:
    import psycopg

    if isinstance(connection, psycopg.AsyncConnection):
        async with psycopg.AsyncCursor(connection, row_factory=psycopg.rows.scalar_row) as cursor:
            return connection, await (await cursor.execute(sql, arguments, prepare=False)).fetchone()
    if hasattr(connection, "sync_session"):
        connection = await connection.connection()
    if hasattr(connection, "sync_connection"):
        return connection.sync_connection, await connection.scalar(*_for_sqlalchemy(sql, arguments))
    raise _wrong_type_error(connection, "an AsyncConnection of psycopg or SQLAlchemy, or an AsyncSession")


def _address_of(connection: Any) -> tuple[str, int, str]:
    """Return the host, the port and the database of a real connection."""
    if hasattr(connection, "engine"):
        url = connection.engine.url
        return url.host, url.port or 5432, url.database
    return connection.info.host, connection.info.port, connection.info.dbname


def _for_sqlalchemy(sql: str, arguments: tuple[str, ...]) -> tuple[Any, dict[str, str]]:
    from sqlalchemy import text

    return text(sql.replace("%s", ":message")), dict(zip(["message"], arguments, strict=False))


def _wrong_type_error(connection: object, wanted: str) -> InvalidArgumentError:
    got = f"{type(connection).__module__}.{type(connection).__name__}"
    return InvalidArgumentError(
        f"for this client, connection must be {wanted}; got {got}", field="connection"
    )
