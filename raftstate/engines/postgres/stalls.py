"""`WritingConnection`: the connection for writes. It adds three jobs to `Connection`.

1. A watchdog notices that a write will never be answered, although its connection looks alive. A proxy
   answers TCP's keepalives even if it has lost the server, and so does the host of a frozen server. A plain
   timeout won't do: a write may rightly wait for a standby, and each retry would take another connection.
2. It ends the backends of *paused readers*. Those are other clients that have stopped in the middle of a
   reply, as in a debugger. Their sockets fill up, so their backends block.
3. When it connects, it checks that the role has all the rights that a write needs.

The watchdog's cycle:

1. `_send` starts the timer, unless it is set already.
2. `_check` runs when the timer fires. If no statement runs, the cycle ends. If the statement is younger than
   the silence limit, the timer is set for the rest of that time.
3. Otherwise `_may_still_run` asks the server on a new connection whether it runs a slow write.
4. If it runs none, and our statement is still silent, `_on_checked` disconnects, so that the call fails and
   can be retried. It also doubles the silence limit, until the cycle ends. In any case, it sets the timer for
   step 2 again.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from functools import partial
from typing import Any

from typing_extensions import override

from raftstate._util.logs import get_logger
from raftstate._util.threads import to_thread
from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.postgres.connection import Connection, R
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.schema import missing_right
from raftstate.engines.postgres.statements import StatementError, select
from raftstate.engines.sql.changes import Pairs
from raftstate.errors import RaftstateError

PATIENCE_S = 4.0
"""How long a write may be silent before the server is asked about it."""
_SILENCE_LIMIT_S_MAX = 120
"""The silence limit doubles up to this, because a large write may be on a slow line."""
_INSUFFICIENT_PRIVILEGE = "42501"
"""PostgreSQL's SQLSTATE for a missing right. `Database.error_of` chooses the error by it."""
_SLOW_WRITES = """
    set local role none;
    select 1 from pg_stat_activity
    where datname = current_database() and usename = session_user and (
        state is null or state = 'disabled'
        or state = 'active' and wait_event_type is distinct from 'Client'
            and starts_with(query, 'call "{schema}".write')
            and abs(extract(epoch from clock_timestamp() - query_start)) > {seconds}
    )
"""
"""A pooler hides which backend is ours, so any slow write counts. So does a backend whose state is hidden.
An assumed role may not see the backends of the role that has logged in.
"""
PAUSED_S = 10
"""How long a backend on a Unix socket may send one reply. A network may just be slow, so it gets the 120
seconds in `_END_PAUSED`; there, `tcp_user_timeout` usually comes first.
"""
_END_PAUSED = """
    do $$ declare each text; begin
        foreach each in array array['none', current_setting('role')] loop
            perform set_config('role', each, true);
            begin
                perform pg_terminate_backend(pid) from pg_stat_activity
                where datname = current_database() and state = 'active' and wait_event = 'ClientWrite'
                    and query ~ '^(call|select [*] from) "{schema}"[.](changes|read|write)[(]'
                    and abs(extract(epoch from now() - query_start))
                        > case client_port when -1 then {s} else 120 end;
            exception when insufficient_privilege then
                null;  -- `doctor` names the backend
            end;
        end loop;
    end $$
"""
"""A backend keeps its snapshot while it sends a reply, which stops vacuum in the whole database. No timeout
of the server ends that on a Unix socket, or behind a pooler.

`client_port` is -1 for a Unix socket. The 120 is for all other connections, and has nothing to do with the
watchdog's limit. The loop tries the role that has logged in ('none'), and then the assumed one. A backend
belongs to the former, so the latter may not even see it. But the latter may have further rights.

This ends only active backends. `end_paused_listeners` in `sql/writes.sql` ends idle ones, whose sockets are
full of notifications.
"""

log = get_logger("raftstate.client")


class WritingConnection(Connection):
    """Disconnects if a statement stays silent, and a new connection shows that the server doesn't run it.

    It uses two attributes of `Connection`. `_turn` is the lock that lets one call at a time use the
    connection. `_busy_since` is the loop's time when the running statement was sent; None: none runs. A
    cancelled call releases `_turn`, although its statement still runs.
    """

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self._timer: asyncio.TimerHandle | None = None
        """Stays set while the server is asked."""
        self._silence_limit_s = PATIENCE_S
        self._ending: asyncio.Task[None] | None = None

    @override
    async def call(self, routine: str, request: dict[str, Any], kind: type[R]) -> tuple[R, Pairs]:
        """When old history is due for deletion, this also ends paused readers."""
        reply, pairs = await super().call(routine, request, kind)
        if reply.head.is_sweep_due and (self._ending is None or self._ending.done()):
            self._ending = asyncio.create_task(self._end_paused_readers(), name="raftstate-paused-readers")
        return reply, pairs

    @override
    async def wait_closed(self) -> None:
        await super().wait_closed()
        if self._ending is not None and self._loop is asyncio.get_running_loop():
            await asyncio.wait([self._ending])

    async def _end_paused_readers(self) -> None:
        try:
            async with self._turn:
                if self._busy_since is None:
                    self._send(_END_PAUSED.format(schema=self._database.url.schema, s=PAUSED_S).encode())
                    await self._result()
        except (RpcFailure, RaftstateError) as error:  # the next sweep tries again
            log.debug("could not look for paused readers", reason=str(error))

    @override
    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        super().close()

    @override
    def _set_up(self, connection: Any) -> None:
        if right := missing_right(connection, self._database.url.schema, self._database.version):
            raise StatementError(
                _INSUFFICIENT_PRIVILEGE, f"nothing was written, because this role lacks {right}"
            )
        self._database.has_had_rights = True

    @override
    def _send(self, statement: bytes, *arguments: bytes) -> None:
        super()._send(statement, *arguments)
        if self._timer is None:
            self._schedule_check(self._silence_limit_s)

    def _schedule_check(self, seconds: float) -> None:
        if not self._is_closed:
            self._timer = self._loop.call_later(seconds, self._check)

    def _check(self) -> None:
        since = self._busy_since
        if since is None:
            self._timer = None
            self._silence_limit_s = PATIENCE_S
        elif (left_s := since + self._silence_limit_s - self._loop.time()) > 0:
            self._schedule_check(left_s)
        else:
            to_thread(self._may_still_run).add_done_callback(partial(self._on_checked, since))

    def _may_still_run(self) -> bool:
        """Runs on a thread."""
        query = _SLOW_WRITES.format(schema=self._database.url.schema, seconds=PATIENCE_S / 2)
        try:
            with closing(self._database.connect()) as connection:
                return bool(select(connection, query))
        except (StatementError, RpcFailure, RaftstateError) as error:
            log.debug("could not ask about a silent write", reason=str(error))
            return True  # a retry would get no connection either

    def _on_checked(self, since: float, check: asyncio.Future[bool]) -> None:
        if not check.cancelled() and not check.result() and self._busy_since == since:
            self._silence_limit_s = min(2 * self._silence_limit_s, _SILENCE_LIMIT_S_MAX)
            self._disconnect()
        self._schedule_check(PATIENCE_S)
