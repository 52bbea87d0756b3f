"""The stream of writes. Each command becomes a separate call to the etcd.

If the outcome of a call is unknown, the command is answered that way. The client's ledger then sends it
again, to this or another member, and its marker (`markers`) prevents it from running twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from raftstate.client.connection.errors import RpcFailure, StatusCode, is_not_applied, not_applied
from raftstate.engines.etcd import markers
from raftstate.engines.etcd.calls import TXN
from raftstate.engines.etcd.commands import answer_of
from raftstate.engines.etcd.members import Members
from raftstate.engines.etcd.messages import error_of, header
from raftstate.engines.etcd.sessions import Session, Sessions
from raftstate.errors import WrongClusterError
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, pipeline_pb2

CALLS_MAX = 128
"""The maximum number of a client's concurrent calls to the members."""
ATTEMPT_S = 1.5
"""After this time, a write is sent again, and then each time after twice as long. A write that a leader lost
is never answered, but a slow etcd answers in the end.
"""
_DOUBLINGS_MAX = 10


class WriteStream:
    """Implements `connection.transport.Stream` for batches of commands.

    Args:
        members: the etcd's members.
        address: the member to ask.
        sessions: the client's sessions.
        turns: limits the calls to `CALLS_MAX`.
    """

    def __init__(self, members: Members, address: str, sessions: Sessions, turns: asyncio.Semaphore) -> None:
        self._members = members
        self._address = address
        self._sessions = sessions
        self._turns = turns
        self._replies: asyncio.Queue[pipeline_pb2.BatchReply | Exception] = asyncio.Queue()
        self._calls: set[asyncio.Task[None]] = set()

    async def write(self, message: pipeline_pb2.CommandBatch) -> None:
        """Start the commands of a batch. Raises `RpcFailure`."""
        try:
            await self._members.check(self._address, ATTEMPT_S)
            session = await self._sessions.find_alive(self._address, message.session.index, ATTEMPT_S)
            if session is None:
                self._refuse(message, _expired())
                return
            await self._block_given_up(session, message.floor, message.given_up)
        except WrongClusterError as error:
            self._refuse(message, not_applied(common_pb2.ERROR_CODE_WRONG_CLUSTER, error.message))
            return
        except RpcFailure as failure:
            if failure.error is None:
                raise
            self._refuse(message, failure.error)  # a broken stream would make their outcomes unknown
            return
        for command in message.commands:
            attempts = session.open.get(command.serial, -1) + 1
            session.open[command.serial] = attempts
            attempt_s = ATTEMPT_S * 2 ** min(attempts, _DOUBLINGS_MAX)
            call = asyncio.create_task(self._run_command(session, command, attempt_s))
            self._calls.add(call)
            call.add_done_callback(self._on_call_end)

    async def read(self) -> pipeline_pb2.BatchReply:
        """Return the next answers. Raises if a command could not be answered at all."""
        reply = await self._replies.get()
        if isinstance(reply, Exception):
            raise reply
        return reply

    def cancel(self) -> None:
        """End all calls."""
        for call in self._calls:
            call.cancel()

    async def _block_given_up(self, session: Session, floor: int, given_up: Iterable[int]) -> None:
        """Make sure that no late copy of a given-up write runs after the writes that follow now."""
        abandoned = {serial for serial in session.open if serial < floor}.union(given_up)
        for serial in sorted(abandoned & session.open.keys()):
            try:
                request = markers.give_up_request(session.marker(serial))
                await self._members.unary(self._address, TXN, request, ATTEMPT_S)
            except RpcFailure as failure:
                if failure.status is not StatusCode.NOT_FOUND:
                    raise
                # The session has ended, so every write with its markers is refused.
            session.forget(serial)

    async def _run_command(self, session: Session, command: pipeline_pb2.Command, timeout_s: float) -> None:
        """Run a command once, and queue its answer."""
        serial = command.serial
        etcd_header = None
        error = None
        async with self._turns:
            try:
                answer, etcd_header = await answer_of(
                    command, self._members, self._address, session, timeout_s
                )
            except RpcFailure as failure:
                error = error_of(failure)
                if error.code == common_pb2.ERROR_CODE_LEASE_NOT_FOUND:
                    error = await self._missing_lease_error(session, error, timeout_s)
                answer = pipeline_pb2.Answer(error=error)
        # An earlier copy of this command may still arrive. `_block_given_up` takes care of that.
        if error is None or (is_not_applied(error) and not session.open.get(serial)):
            session.forget(serial)
        answer.serial = serial
        self._reply(answer, etcd_header)

    async def _missing_lease_error(
        self, session: Session, error: common_pb2.Error, timeout_s: float
    ) -> common_pb2.Error:
        """Return the error for a command with a missing lease. The missing one may be the lease of the ended
        session.
        """
        try:
            is_alive = await self._sessions.renew_session(self._address, session, timeout_s)
        except RpcFailure as failure:
            return error_of(failure)
        return error if is_alive else _expired()

    def _on_call_end(self, call: asyncio.Task[None]) -> None:
        self._calls.discard(call)
        if not call.cancelled() and (error := call.exception()) is not None:
            assert isinstance(error, Exception)
            self._replies.put_nowait(error)

    def _refuse(self, message: pipeline_pb2.CommandBatch, error: common_pb2.Error) -> None:
        for command in message.commands:
            self._reply(pipeline_pb2.Answer(serial=command.serial, error=error))

    def _reply(self, answer: pipeline_pb2.Answer, found: etcd.Header | None = None) -> None:
        reply_header = None if found is None else header(found)
        self._replies.put_nowait(pipeline_pb2.BatchReply(header=reply_header, answers=[answer]))


def _expired() -> common_pb2.Error:
    return not_applied(common_pb2.ERROR_CODE_SESSION_EXPIRED, "the lease of this client's markers has ended")
