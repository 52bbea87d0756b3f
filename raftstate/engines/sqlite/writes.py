"""The stream of writes.

A client sends a write again only on the same transport. So the transport keeps the answers in memory, and
writes are exactly once without a table of sessions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from raftstate._util.logs import get_logger
from raftstate.client.connection.errors import RpcFailure, not_applied
from raftstate.engines.sql.changes import signed
from raftstate.engines.sql.refusals import refusal
from raftstate.engines.sqlite import litestream, rewrite
from raftstate.engines.sqlite.commands import Machine
from raftstate.engines.sqlite.database import Database
from raftstate.engines.sqlite.snapshot import Snapshot
from raftstate.engines.sqlite.writer import Job
from raftstate.errors import (
    DataLossError,
    NoLeaderError,
    PermissionDeniedError,
    RaftstateError,
    ResourceExhaustedError,
    WrongClusterError,
)
from raftstate.pb.v1 import common_pb2
from raftstate.pb.v1.pipeline_pb2 import Answer, BatchReply, Command, CommandBatch
from raftstate.pb.v1.txn_pb2 import RequestOp
from raftstate.protocol.limits import BATCH_COMMANDS_MAX, KEY_BYTES_MAX, TIMEOUT_S_DEFAULT, VALUE_BYTES_MAX
from raftstate.server.machine.commands.checks import check

_CODES = {
    NoLeaderError: common_pb2.ERROR_CODE_NO_LEADER,
    ResourceExhaustedError: common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED,
    DataLossError: common_pb2.ERROR_CODE_DATA_LOSS,
    WrongClusterError: common_pb2.ERROR_CODE_WRONG_CLUSTER,
    PermissionDeniedError: common_pb2.ERROR_CODE_PERMISSION_DENIED,
}
_LOOK_S = 0.1
"""How often a write that waits looks for a rewrite. Renewals may be queued behind it."""

log = get_logger("raftstate.client")


class WriteStream:
    """Implements `connection.transport.Stream` for batches of commands.

    `sessions`: for each session's nonce, the jobs of its serials from the floor on.
    """

    def __init__(self, database: Database, sessions: dict[int, dict[int, Job]]) -> None:
        self._database = database
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()
        self._batches: asyncio.Queue[tuple[CommandBatch, float]] = asyncio.Queue()
        self._timer: asyncio.TimerHandle
        self._has_met_rewrite = False
        """Whether a write was refused because of a rewrite. The client sends it again on a new stream. So
        this stream refuses all later writes, which must not overtake it.
        """

    async def write(self, message: CommandBatch) -> None:
        """Queue a batch. `read` runs it."""
        deadline = self._loop.time() + (message.timeout_ms / 1_000 or TIMEOUT_S_DEFAULT)
        self._batches.put_nowait((message, deadline))

    async def read(self) -> BatchReply:
        """Run the next batches, and return their answers. Raises if their outcome is unknown."""
        batch, deadline = await self._batches.get()
        batches = [batch]
        while self._batches.qsize() and sum(len(each.commands) for each in batches) < BATCH_COMMANDS_MAX // 2:
            batch, batch_deadline = self._batches.get_nowait()
            batches.append(batch)
            deadline = min(deadline, batch_deadline)
        nonce = batch.session.nonce
        floor = batch.floor
        jobs = {serial: job for serial, job in self._sessions.get(nonce, {}).items() if serial >= floor}
        commands, answers = _split(batches, await _earlier_answers(batches, jobs) if jobs else {})
        job = Job(partial(self._run, commands))
        self._sessions[nonce] = jobs | {command.serial: job for command in commands}
        self._look_later(job, deadline)
        if self._has_met_rewrite:
            job.withdraw(rewrite.CAUSE)
        else:
            self._database.writer.submit(job)
        try:
            outcome = await job.wait()
        except asyncio.CancelledError:
            job.withdraw()
            raise
        finally:
            self._timer.cancel()
        if isinstance(outcome, BatchReply):
            outcome.answers.extend(answers)
            return outcome
        if not _is_refusal(outcome):
            raise outcome
        code = _CODES.get(type(outcome), common_pb2.ERROR_CODE_FAILED_PRECONDITION)
        error = not_applied(code, outcome.message)
        renewed = await self._renew_during_rewrite(commands) if self._has_met_rewrite else {}
        answers += [renewed.get(each.serial) or Answer(serial=each.serial, error=error) for each in commands]
        return BatchReply(answers=answers)

    def cancel(self) -> None:
        """End the stream. A commit that is under way goes on."""

    def _look_later(self, job: Job, deadline: float) -> None:
        at_s = min(deadline, self._loop.time() + _LOOK_S)
        self._timer = self._loop.call_at(at_s, self._look, job, deadline, at_s)

    def _look(self, job: Job, deadline: float, at_s: float) -> None:
        """`at_s`: when the timer was due. For a time that is near, uvloop's handle has no `when`."""
        if rewrite.is_running(self._database.file.path):
            self._has_met_rewrite |= job.withdraw(rewrite.CAUSE)
        elif at_s >= deadline:
            job.withdraw()
        else:
            self._look_later(job, deadline)

    async def _renew_during_rewrite(self, commands: Sequence[Command]) -> dict[int, Answer]:
        """Hand renewals to the rewriter. Return the answers to those that it will make, by serial."""
        ids = {each.serial: each.lease_renew.id for each in commands if each.HasField("lease_renew")}

        def answer(state: Snapshot) -> dict[int, Answer]:
            return {
                serial: Answer(serial=serial, revision=state.revision, lease={"id": id, "ttl_ms": ttl_ms})
                for serial, id in ids.items()
                for _, ttl_ms, _ in state.leases("id = ?", signed(id))
            }

        if ids and rewrite.is_running(self._database.file.path, list(map(signed, ids.values()))):
            with suppress(RpcFailure, RaftstateError):  # they are sent again, and then get their own error
                return await self._database.read(answer, TIMEOUT_S_DEFAULT, ends_leases=False)
        return {}

    def _run(self, commands: Sequence[Command], machine: Machine) -> BatchReply | WrongClusterError:
        try:
            self._database.file.check(machine)
        except WrongClusterError as error:
            return error  # other clients share this commit
        reply = BatchReply()
        erased = machine.erased
        for command in commands:
            machine.run(command, reply.answers.add())
        if machine.erased > erased and machine.has_litestream:
            log.warning(f"{litestream.KEEPS_ERASED}; {litestream.EXPIRE}")
        reply.header.CopyFrom(machine.header())
        return reply


async def _earlier_answers(batches: Sequence[CommandBatch], jobs: dict[int, Job]) -> dict[int, Answer]:
    """Return the answers to the commands that may have run already."""
    answers: dict[int, Answer] = {}
    for serial in (command.serial for batch in batches for command in batch.commands):
        if serial in jobs and serial not in answers:
            outcome = await jobs[serial].wait()
            if isinstance(outcome, BatchReply):
                answers.update((answer.serial, answer) for answer in outcome.answers)
            elif not _is_refusal(outcome):
                answers[serial] = Answer(serial=serial, error=refusal("stale"))
    return answers


def _is_refusal(error: Exception) -> bool:
    return isinstance(error, RaftstateError) and error.definite


def _is_plain(command: Command) -> bool:
    """Return whether a command only puts, deletes or gets single keys, each once in a branch. Then the
    client's own checks have covered it.
    """
    branches: Sequence[Sequence[Command | RequestOp]] = [[command]]
    if command.HasField("txn"):
        txn = command.txn
        if not all(compare.key for compare in txn.compares[:]):
            return False
        branches = txn.success[:], txn.failure[:]
    for branch in branches:
        keys = set()
        for each in branch:
            kind = each.WhichOneof("op")
            if kind not in ("put", "delete", "range"):
                return False
            operation = getattr(each, kind)
            key = operation.key
            needs_check = len(operation.value) > VALUE_BYTES_MAX if kind == "put" else operation.range_end
            if needs_check or key in keys or not 0 < len(key) <= KEY_BYTES_MAX:
                return False
            keys.add(key)
    return True


def _split(batches: Sequence[CommandBatch], earlier: dict[int, Answer]) -> tuple[list[Command], list[Answer]]:
    """Return the commands to run, and the answers to the others."""
    commands = []
    answers = []
    floor = batches[-1].floor
    given_up = set(batches[-1].given_up[:])
    for batch in batches:
        for command in batch.commands[:]:
            serial = command.serial
            fault = None if _is_plain(command) else check(command)
            if fault is not None:
                error = not_applied(common_pb2.ERROR_CODE_INVALID, fault.message, fault.field)
                answers.append(Answer(serial=serial, error=error))
            elif serial in earlier:
                answers.append(earlier[serial])
            elif serial < floor or serial in given_up:
                answers.append(Answer(serial=serial, error=refusal("given up")))
            else:
                commands.append(command)
    return commands, answers
