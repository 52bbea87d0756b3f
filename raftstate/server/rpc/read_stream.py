"""Serves many reads over one stream. The gets of a batch share one confirmation and one read transaction.

Each read is answered separately, so damage or a compacted revision affects only its own read. Only a message
that is not a batch ends the stream.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from typing import NamedTuple

from raftstate.errors import InvalidArgumentError, NoLeaderError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol.limits import encode_key
from raftstate.server.machine.commands.checks import has_unknown
from raftstate.server.machine.types import Fault, KeyValue
from raftstate.server.machine.users import Rights
from raftstate.server.node.eager import EagerGroup
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.reader import LocalReader
from raftstate.server.node.service import STALENESS_MS_DEFAULT, TIMEOUT_S_DEFAULT, ReadConsistency
from raftstate.server.rpc.access import current_caller, missing_right
from raftstate.server.rpc.budgets.reservations import SMALL_BYTES_MAX, Reservation
from raftstate.server.rpc.conversion import fill_kv, read_header
from raftstate.server.rpc.kv import KVHandlers, confirm_s
from raftstate.server.rpc.loop_budget import LoopBudget
from raftstate.server.rpc.refusals import refusal_of_error, remove_refused
from raftstate.server.rpc.required_rights import METHODS
from raftstate.server.rpc.stream import Stream
from raftstate.server.rpc.validation import check_consistency, check_known, decode

READS_MAX = 128
"""Reads in a batch."""
BATCHES_MAX = 8
"""Batches of a stream in progress at once. Meanwhile the stream is not read further."""
REPLY_BYTES_MAX = 3 << 20
"""The maximum size of answers in one message (but at least one answer). No more is read until it is sent."""
RANGES_MAX = 16
"""Concurrent ranges of a stream. Each answer may have 3 MiB, and a slow client may take it late."""
GET_PAIRS = 10
"""A get takes about as much time on the event loop as converting this many pairs."""

TIMEOUT_FACTOR = 1.25
"""An answer is dropped after this multiple of the client's timeout. A refusal may arrive at the end of the
timeout, so the client waits a little longer than that.
"""

_Get = tuple[int, kv_pb2.GetRequest]
"""A get with its serial. Both are kept, because each access to a protobuf field makes a new object."""
_Send = Callable[[kv_pb2.ReadReply], Awaitable[bool]]
"""Returns whether the reply was sent."""


class _Times(NamedTuple):
    """How long a batch may wait for a fresh state, and when its client gives up (monotonic)."""

    fresh_s: float
    deadline_s: float

    def left_s(self) -> float:
        return self.deadline_s - time.monotonic()


class ReadHandlers:
    """Answers for one node. `kv` answers ranges."""

    def __init__(self, service: LocalService, kv: KVHandlers, loop_budget: LoopBudget) -> None:
        self._service = service
        self._kv = kv
        self._loop_budget = loop_budget

    async def read(self, stream: Stream) -> None:
        """Serve one stream to its end. Raises `InvalidArgumentError` if a message is not a batch."""
        batches = EagerGroup()
        await batches.run(self._read_batches(stream, batches))

    async def _read_batches(self, stream: Stream, batches: EagerGroup) -> None:
        replies = _Replies(stream)
        room = asyncio.Semaphore(BATCHES_MAX)
        memory = current_caller.get().memory

        async def answer(batch: kv_pb2.ReadBatch, size_bytes: int) -> None:
            memory.add(size_bytes)
            try:
                await self._answer(batch, replies)
            finally:
                memory.add(-size_bytes)
                room.release()

        while True:
            await room.acquire()
            raw = await stream.read()
            if raw is None:
                return
            batch = decode(kv_pb2.ReadBatch, raw)
            if has_unknown(batch):
                check_known(batch)
            if len(batch.reads) > READS_MAX:
                raise InvalidArgumentError(
                    f"a batch has at most {READS_MAX} reads, this one has {len(batch.reads)}", field="reads"
                )
            batches.start(answer(batch, len(raw)))
            del raw, batch  # an idle stream must not keep its last request

    async def _answer(self, batch: kv_pb2.ReadBatch, replies: _Replies) -> None:
        timeout_s = batch.timeout_ms / 1_000 if batch.timeout_ms else TIMEOUT_S_DEFAULT
        began_s = asyncio.get_running_loop().time()
        fresh_s = min(timeout_s, batch.confirm_ms / 1_000) if batch.confirm_ms else timeout_s
        times = _Times(fresh_s, time.monotonic() + timeout_s)
        refused = await _take_refused(batch)
        send = replies.until(began_s + timeout_s * TIMEOUT_FACTOR)
        if refused:
            await send(kv_pb2.ReadReply(answers=refused))
        groups, others = _group_reads(batch.reads)
        if len(groups) == 1 and not others:  # the usual case
            await self._get(groups[0], times, send)
            return
        reads = [self._get(gets, times, send) for gets in groups]
        await EagerGroup().run(*reads, *(self._range(read, times, replies, send) for read in others))

    async def _range(self, read: kv_pb2.ReadCommand, times: _Times, replies: _Replies, send: _Send) -> None:
        async with replies.ranges:
            reply = kv_pb2.ReadReply()
            answer = reply.answers.add(serial=read.serial)  # in place, because each copy of a page takes time
            with closing(current_caller.get().new_answer()) as memory:
                try:
                    if not read.HasField("range"):
                        raise InvalidArgumentError("a read needs `get` or `range`", field="reads.op")
                    answer.range.CopyFrom(
                        await self._kv.range_in(memory, read.range, times.fresh_s, times.left_s())
                    )
                except Exception as error:  # noqa: BLE001 - becomes the answer, and unexpected errors are logged
                    memory.release()
                    answer.error.CopyFrom(refusal_of_error(error, write=False).error)
                memory.begin_transfer()
                await send(reply)

    async def _get(self, gets: list[_Get], times: _Times, send: _Send) -> None:
        """Answer gets that have the same freshness requirements."""
        waiting = deque(gets)
        memory = current_caller.get().new_answer()
        try:
            while waiting:
                reply = kv_pb2.ReadReply()
                unanswered = list(waiting)
                try:
                    while size_bytes := await self._read(reply, waiting, times.fresh_s, memory):
                        await memory.wait(size_bytes, times.left_s())
                except Exception as error:  # noqa: BLE001 - becomes the answer to each, and unexpected errors are logged
                    memory.release()
                    error_message = refusal_of_error(error, write=False).error
                    reply = kv_pb2.ReadReply()
                    for serial, _ in unanswered:
                        reply.answers.add(serial=serial, error=error_message)
                    waiting.clear()
                memory.begin_transfer()
                if not await send(reply):
                    return
                if waiting:
                    memory.release()
        finally:
            memory.close()

    async def _read(
        self, reply: kv_pb2.ReadReply, waiting: deque[_Get], fresh_s: float, memory: Reservation
    ) -> int:
        """Do the same as `_fill`, when the state is fresh enough."""
        _, first = waiting[0]
        consistency = check_consistency(first.consistency)
        is_bounded = consistency is ReadConsistency.BOUNDED
        if is_bounded:  # the data must not grow old while it waits for its turn
            await self._loop_budget.spend(GET_PAIRS * len(waiting))
        async with self._service.reader(
            consistency,
            max_staleness_ms=first.max_staleness_ms or STALENESS_MS_DEFAULT,
            timeout_s=confirm_s(first, fresh_s),
            min_applied_index=max([get.min_applied_index for _, get in waiting]),
        ) as reader:
            if not is_bounded:
                await self._loop_budget.spend(GET_PAIRS * len(waiting))
            return await self._fill(reply, waiting, reader, memory)

    async def _fill(
        self, reply: kv_pb2.ReadReply, waiting: deque[_Get], reader: LocalReader, memory: Reservation
    ) -> int:
        """Answer as many gets as fit into a reply and its memory, within this reply.

        Return 0, or the memory that the next answer needs if there is room for none.
        """
        _, first = waiting[0]
        size_bytes = 0
        of_past = first.revision > 0
        answers = reply.answers
        responses: list[kv_pb2.GetResponse] = []
        wanted = []
        for serial, get in list(waiting):
            key = get.key
            try:
                encode_key(key)
            except InvalidArgumentError as error:
                answers.add(serial=serial, error=refusal_of_error(error, write=False).error)
                waiting.remove((serial, get))
            else:
                wanted.append((key, get.revision if of_past else 0))
        some = await reader.get_many(wanted, REPLY_BYTES_MAX, SMALL_BYTES_MAX)
        postponed = []
        missing_bytes = 0
        for each, found in zip(wanted, some, strict=False):
            more_bytes = (
                len(found.value) if isinstance(found, KeyValue) else found if isinstance(found, int) else 0
            )
            if size_bytes and size_bytes + more_bytes > REPLY_BYTES_MAX:
                break
            if size_bytes + more_bytes > SMALL_BYTES_MAX and not memory.take(size_bytes + more_bytes):
                postponed.append(waiting.popleft())
                missing_bytes = missing_bytes or more_bytes
                continue
            size_bytes += more_bytes
            if isinstance(found, int):
                found = await self._kv.read_large(reader, each, found)
            answer = answers.add()
            if isinstance(found, KeyValue):
                response = answer.get
                responses.append(response)
                fill_kv(response.kv, found)
            elif isinstance(found, Exception):
                answer.error.CopyFrom(refusal_of_error(found, write=False).error)
            else:
                responses.append(answer.get)
            answer.serial, _ = waiting.popleft()
        waiting += postponed
        header = read_header(self._service, reader, of_past=of_past)
        for response in responses:
            response.header.CopyFrom(header)
        return 0 if answers else missing_bytes


class _Replies:
    """Sends the replies of a stream, one message at a time."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._turn = asyncio.Lock()
        self._caller = current_caller.get()
        self._memory = self._caller.memory
        self.ranges = asyncio.Semaphore(RANGES_MAX)
        """Held by each range until its answer is sent."""

    def until(self, deadline_s: float) -> _Send:
        """Return a function that sends replies to a batch while the client still waits for them. If late
        replies were sent, too, a slow client would get the answer to its current request after all those that
        it has given up.

        If the caller's rights change, the function ends the stream instead, and the client asks again.
        """
        name_and_fingerprint = self._caller.name_and_fingerprint

        async def send(reply: kv_pb2.ReadReply) -> bool:
            if self._caller.name_and_fingerprint != name_and_fingerprint:
                raise NoLeaderError("what this user may do has changed since the node was asked; ask again")
            waiting_bytes = reply.ByteSize() if self._turn.locked() else 0
            if waiting_bytes:
                self._memory.add(waiting_bytes)
            async with self._turn:
                if waiting_bytes:
                    self._memory.add(-waiting_bytes)  # from here on, the stream counts it
                if asyncio.get_running_loop().time() >= deadline_s:
                    return False
                await self._stream.write(reply)
                return True

        return send


async def _take_refused(batch: kv_pb2.ReadBatch) -> list[kv_pb2.ReadAnswer]:
    """Remove the reads that the caller may not do from a batch. Return the answers to them."""
    caller = current_caller.get()
    rights = await caller.rights()
    if rights is None:
        return []
    faults = _denied_reads(batch, rights)
    if faults:
        faults = _denied_reads(batch, await caller.rights(max_age_ms=0))
        caller.count_refusals("permission_denied", len(faults))
    return remove_refused(batch.reads, faults, kv_pb2.ReadAnswer) if faults else []


def _denied_reads(batch: kv_pb2.ReadBatch, rights: Rights | None) -> dict[int, Fault]:
    """Return the faults of the reads in a batch that are not allowed, by position."""
    if rights is None:
        return {}
    found = (missing_right(rights, METHODS["KV/Read"](read)) for read in batch.reads)
    return {position: fault for position, fault in enumerate(found) if fault is not None}


def _group_reads(reads: Iterable[kv_pb2.ReadCommand]) -> tuple[list[list[_Get]], list[kv_pb2.ReadCommand]]:
    """Return the gets of a batch, grouped by their freshness requirements, and its other reads."""
    gets: defaultdict[tuple[int, int, bool, bool], list[_Get]] = defaultdict(list)
    others = []
    for read in reads:
        if read.HasField("get"):
            get = read.get
            wanted = (get.consistency, get.max_staleness_ms, get.fail_if_stale, get.revision > 0)
            gets[wanted].append((read.serial, get))
        else:
            others.append(read)
    return list(gets.values()), others
