"""Writes. Each call of the procedure `write` takes all batches that wait, and commits them together."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from raftstate.client.connection.errors import RpcFailure, not_applied
from raftstate.engines.postgres import schema
from raftstate.engines.postgres.connection import Connection, OverLimitError, SessionEndedError
from raftstate.engines.postgres.database import Database
from raftstate.engines.postgres.messages import Answer, Json, Reply, answer_of, command_json
from raftstate.engines.sql.changes import signed
from raftstate.engines.sql.refusals import refusal
from raftstate.errors import PermissionDeniedError, WrongClusterError
from raftstate.pb.v1 import common_pb2, pipeline_pb2
from raftstate.protocol.limits import BATCH_COMMANDS_MAX
from raftstate.server.machine.commands.checks import check_batch


class LeaseStatus(msgspec.Struct):
    """A lease's time to live and keys: the SQL type `lease_status`."""

    id: int
    ttl_ms: int
    remaining_ms: int
    key_count: int
    hex_keys: list[str] | None


class WriteReply(Reply):
    """The answers to a batch of commands: the SQL type `write_reply`."""

    answers: list[Answer] | None
    leases: list[LeaseStatus] | None


class Confirmer:
    """Makes writes without commands, one at a time. They end the leases that are due, and confirm what a
    restart or a broken connection has left unconfirmed.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._task: asyncio.Task[object] | None = None

    def begin(self) -> asyncio.Task[object]:
        """Begin such a write, unless one is under way. Return its task."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(
                self._connection.call("write", {}, Reply), name="raftstate-confirm"
            )
            # Nobody may wait for it. If it fails, the need remains, and the next reader begins another.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return self._task

    async def wait_closed(self) -> None:
        """Wait for the last write, after its connection was closed."""
        if self._task is not None and self._task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([self._task])


class WriteStream:
    """Implements `connection.transport.Stream` for batches of commands."""

    def __init__(self, database: Database, connection: Connection) -> None:
        self._database = database
        self._connection = connection
        self._batches: asyncio.Queue[pipeline_pb2.CommandBatch] = asyncio.Queue()

    async def write(self, message: pipeline_pb2.CommandBatch) -> None:
        """Queue a batch. `read` runs it."""
        self._batches.put_nowait(message)

    async def read(self) -> pipeline_pb2.BatchReply:
        """Run the next batches, and return their answers. Raises if their outcome is unknown."""
        batches = [await self._batches.get()]
        while self._batches.qsize() and sum(len(each.commands) for each in batches) < BATCH_COMMANDS_MAX // 2:
            batches.append(self._batches.get_nowait())
        try:
            try:
                await self._connection.open()
            except RpcFailure as failure:
                return _refuse_all(batches, not_applied(common_pb2.ERROR_CODE_NO_LEADER, failure.text))
            except PermissionDeniedError as error:
                return _refuse_all(
                    batches, not_applied(common_pb2.ERROR_CODE_PERMISSION_DENIED, error.message)
                )
            return await self._run(batches)
        except SessionEndedError:
            return _refuse_all(batches, refusal("no session"))
        except WrongClusterError as error:
            return _refuse_all(batches, not_applied(common_pb2.ERROR_CODE_WRONG_CLUSTER, error.message))

    def cancel(self) -> None:
        """End the stream. A call that is under way goes on, and its session keeps the answers."""

    async def _run(self, batches: Sequence[pipeline_pb2.CommandBatch]) -> pipeline_pb2.BatchReply:
        reply = pipeline_pb2.BatchReply()
        commands: dict[int, pipeline_pb2.Command] = {}
        for batch in batches:
            checked = check_batch(batch)
            for position, command in enumerate(batch.commands):
                if fault := checked.fault or checked.faults.get(position):
                    error = not_applied(common_pb2.ERROR_CODE_INVALID, fault.message, fault.field)
                    reply.answers.add(serial=command.serial, error=error)
                else:
                    commands[command.serial] = command
        sent = {serial: command_json(command) for serial, command in commands.items()}
        if self._database.version < schema.RAISES_REVISION:
            for serial, command in commands.items():
                if command.HasField("raise_revision"):
                    sent[serial] = {"serial": serial, "refusal": "old schema"}
        request: Json = {
            "session": signed(batches[-1].session.nonce),
            "floor": batches[-1].floor,
            "given_up": [serial for batch in batches for serial in batch.given_up],
        }
        while True:
            try:
                request["commands"] = list(sent.values())
                done, pairs = await self._connection.call("write", request, WriteReply)
                break
            except OverLimitError as error:
                sent[error.serial] = {"serial": error.serial, "refusal": error.refusal}
        reply.header.CopyFrom(done.head.header())
        for answer in done.answers or ():
            command = commands[answer.serial]
            if command.HasField("put") and not answer.refusal and not answer.results:
                reply.serials.append(answer.serial)
                reply.revisions.append(answer.revision)
            else:
                reply.answers.append(answer_of(command, answer, pairs))
        return reply


def _refuse_all(
    batches: Sequence[pipeline_pb2.CommandBatch], error: common_pb2.Error
) -> pipeline_pb2.BatchReply:
    serials = (command.serial for batch in batches for command in batch.commands)
    return pipeline_pb2.BatchReply(
        answers=[pipeline_pb2.Answer(serial=each, error=error) for each in serials]
    )
