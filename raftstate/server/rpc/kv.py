"""The unary methods of the KV service. Its stream of reads is in `read_stream`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Hashable
from functools import partial
from itertools import repeat
from math import inf

from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.protocol.limits import encode_key
from raftstate.server.machine.commands.budget import pair_bytes
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.machine.reader import Found, RangePage
from raftstate.server.machine.rows.tables import LargeValueError
from raftstate.server.machine.types import KeyValue, covers
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.reader import LocalReader
from raftstate.server.node.service import STALENESS_MS_DEFAULT
from raftstate.server.rpc.access import Caller, current_caller
from raftstate.server.rpc.budgets.reservations import SMALL_BYTES_MAX, NoRoomError, Reservation
from raftstate.server.rpc.call_groups import CallGroups
from raftstate.server.rpc.conversion import (
    SharedHeader,
    fill_kv,
    fill_kvs,
    fill_txn,
    open_reader,
    pair_count,
    read_header,
)
from raftstate.server.rpc.loop_budget import LoopBudget
from raftstate.server.rpc.plain_writes import PlainWrites, reply
from raftstate.server.rpc.validation import check_range, check_sort
from raftstate.server.rpc.writing import outcome

RANGE_BYTES_MAX = 3 << 20
"""The maximum size of a Range reply (but it has at least one pair). It is below 4 MiB, the default limit of
gRPC clients. To read the rest of a range, clients send further requests.
"""
RANGE_PAIRS_MAX = 10_000
"""Converting a pair takes about 1 us on the event loop. A reply of many small pairs must not delay
heartbeats.
"""
SLICE_PAIRS = 512
"""A page is converted in slices of this size, one in each turn of the loop, so that writes get in between."""
RANGE_ROOM_BYTES = VALUE_BYTES_MAX + (1 << 10)
"""The largest Range reply has one pair with the largest value."""
LARGE_BYTES_MIN = 64 << 10
"""Answers of this size are spread over the turns of the loop. Copying a hundred large values in one turn
takes longer than followers wait for a heartbeat.
"""
PAIR_BYTES = 1 << 10
"""This many bytes of a value take about as much time as a small pair."""
_Get = tuple[kv_pb2.GetRequest, Caller]
_Got = tuple[SharedHeader, KeyValue | int | None]
"""A number is the size of a value for which the call has no memory yet."""


def confirm_s(request: kv_pb2.GetRequest | kv_pb2.RangeRequest, timeout_s: float) -> float:
    """Return how long a read may wait for the state to be fresh enough, in s."""
    if not request.fail_if_stale or request.consistency != common_pb2.CONSISTENCY_BOUNDED:
        return timeout_s
    return min(timeout_s, (request.max_staleness_ms or STALENESS_MS_DEFAULT) / 1_000)


class KVHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService) -> None:
        self._service = service
        self.writes = PlainWrites(service)
        self.loop_budget = LoopBudget()
        self._large_budget = LoopBudget()  # small answers don't wait in this line
        self._usual_gets = CallGroups(self._get_together, write=False, cpu_ns=service.cpu_ns)
        self._other_gets = CallGroups(self._get_together, write=False, cpu_ns=service.cpu_ns)

    async def put(self, request: kv_pb2.PutRequest, timeout_s: float) -> kv_pb2.PutResponse:
        """Store a value under a key."""
        command = pipeline_pb2.Command()
        put = command.put
        put.key = request.key
        put.value = request.value
        put.lease = request.lease
        put.prev_kv = request.prev_kv
        put.needs = request.needs
        head, answer = await self.writes.apply(command, timeout_s, request.context)
        response = reply(kv_pb2.PutResponse, head, answer)
        if answer.prev_kvs:
            fill_kv(response.prev_kv, answer.prev_kvs[0])
        return response

    async def delete(self, request: kv_pb2.DeleteRequest, timeout_s: float) -> kv_pb2.DeleteResponse:
        """Delete a key, or a range of them."""
        command = pipeline_pb2.Command()
        delete = command.delete
        delete.key = request.key
        delete.range_end = request.range_end
        delete.prev_kv = request.prev_kv
        head, answer = await self.writes.apply(command, timeout_s, request.context)
        response = reply(kv_pb2.DeleteResponse, head, answer, deleted=answer.deleted)
        await self.loop_budget.spend(len(answer.prev_kvs))
        fill_kvs(response.prev_kvs, answer.prev_kvs)
        return response

    async def txn(self, request: kv_pb2.TxnRequest, timeout_s: float) -> kv_pb2.TxnResponse:
        """Compare, then run one of two lists of operations, in one step."""
        if not request.HasField("txn"):
            raise InvalidArgumentError(
                "txn is missing; give one, even if it has no compares or operations", field="txn"
            )
        command = pipeline_pb2.Command(txn=request.txn)
        head, answer = await self.writes.apply(command, timeout_s, request.context)
        done = outcome(answer.txn)
        response = reply(kv_pb2.TxnResponse, head, answer)
        await self.loop_budget.spend(pair_count(done))
        fill_txn(response.result, done)
        return response

    async def compact(self, request: kv_pb2.CompactRequest, timeout_s: float) -> kv_pb2.CompactResponse:
        """Forget the history before a revision."""
        command = pipeline_pb2.Command(compact=pipeline_pb2.CompactCommand(revision=request.revision))
        return reply(kv_pb2.CompactResponse, *await self.writes.apply(command, timeout_s, request.context))

    async def erase(self, request: kv_pb2.EraseRequest, timeout_s: float) -> kv_pb2.EraseResponse:
        """Delete a key together with its history."""
        erase = pipeline_pb2.EraseCommand(key=request.key, keep_other_history=request.keep_other_history)
        command = pipeline_pb2.Command(erase=erase)
        head, answer = await self.writes.apply(command, timeout_s, request.context)
        return reply(kv_pb2.EraseResponse, head, answer, deleted=answer.deleted)

    async def revision_at(
        self, request: kv_pb2.RevisionAtRequest, timeout_s: float
    ) -> kv_pb2.RevisionAtResponse:
        """Return the latest revision at a time."""
        async with open_reader(self._service, request, timeout_s) as reader:
            known = await reader.revision_at(request.time_ms)
            head = read_header(self._service, reader)
        points = {
            name: kv_pb2.RevisionTime(revision=point.revision, time_ms=point.time_ms)
            for name, point in known._asdict().items()
            if point is not None
        }
        return kv_pb2.RevisionAtResponse(header=head, **points)

    async def get(self, request: kv_pb2.GetRequest, timeout_s: float) -> kv_pb2.GetResponse:
        """Return the pair under a key."""
        head, found = await self.find(request, timeout_s)
        response = kv_pb2.GetResponse(header=head.message())
        if found is not None:
            fill_kv(response.kv, found)
        return response

    async def find(
        self, request: kv_pb2.GetRequest, timeout_s: float
    ) -> tuple[SharedHeader, KeyValue | None]:
        """Return the parts of a get's response. Gets that want the same state share a read transaction."""
        encode_key(request.key)
        caller = current_caller.get()
        began_s = time.monotonic()
        call = request, caller
        if caller.is_program:  # an embedded node answers without any wait
            [(head, found)] = await self._get_together(None, [call], timeout_s)
        else:
            consistency = request.consistency
            index = request.min_applied_index
            bound = (request.max_staleness_ms, request.fail_if_stale) if consistency else None
            state = consistency, index, request.revision, bound
            # Only a linearizable get saves a round to the leader by waiting for others. It must not wait for
            # gets whose state may take longer than a round.
            is_usual = not (consistency or index)
            gets = self._usual_gets if is_usual else self._other_gets
            head, found = await gets.call(state, call, 0, timeout_s, may_linger=is_usual)
        while isinstance(found, int):
            await caller.answer.wait(found, began_s + timeout_s - time.monotonic())
            [(head, found)] = await self._get_together(None, [call], began_s + timeout_s - time.monotonic())
        if found is not None and len(found.value) >= LARGE_BYTES_MIN:
            await self._pace_if_large(len(found.value))
        return head, found

    async def _get_together(self, _state: Hashable, calls: list[_Get], timeout_s: float) -> list[_Got]:
        first = calls[0][0]
        keys = [request.key for request, _ in calls]
        wanted = list(zip(dict.fromkeys(keys), repeat(first.revision)))
        pairs: dict[bytes, KeyValue | int | None] = {}
        large: dict[bytes, KeyValue | int | None] = {}
        results = []
        async with open_reader(self._service, first, confirm_s(first, timeout_s)) as reader:
            while rest := wanted[len(pairs) :]:
                if pairs:
                    await asyncio.sleep(0)
                some = await reader.get_many(rest, RANGE_BYTES_MAX, SMALL_BYTES_MAX)
                for (key, _), found in zip(rest, some, strict=False):
                    if isinstance(found, Exception):
                        raise found  # for its revision, which all share, or for damage, which ends all reads
                    pairs[key] = found
            for key, (_, caller) in zip(keys, calls, strict=True):
                pair = pairs[key]
                if isinstance(pair, int) and caller.answer.take(pair):
                    if key not in large:
                        await self._pace_if_large(pair)
                        large[key] = await reader.get(key, revision=first.revision)
                    pair = large[key]
                results.append(pair)
        build = partial(read_header, self._service, reader, of_past=first.revision > 0)
        head = SharedHeader(reader.applied_index, reader.revision, build)
        return list(zip(repeat(head), results))

    async def read_large(self, reader: LocalReader, wanted: tuple[bytes, int], size_bytes: int) -> Found:
        """Get a (key, revision) whose value `get_many` has left out. Its memory must be reserved."""
        await self._pace_if_large(size_bytes)
        [found] = await reader.get_many([wanted], 0)
        return found

    async def _pace_if_large(self, size_bytes: int) -> None:
        if size_bytes >= LARGE_BYTES_MIN:
            await self._large_budget.spend(size_bytes // PAIR_BYTES)

    async def range(self, request: kv_pb2.RangeRequest, timeout_s: float) -> kv_pb2.RangeResponse:
        """Return the pairs of a range, in the requested order."""
        return await self.range_in(current_caller.get().answer, request, timeout_s, timeout_s)

    async def range_in(
        self, answer: Reservation, request: kv_pb2.RangeRequest, fresh_s: float, timeout_s: float
    ) -> kv_pb2.RangeResponse:
        """Do the same as `range` in this memory. `fresh_s`: how long it may wait for a fresh state."""
        check_range(request)
        head, found = await answer.retrying(partial(self._read_page, answer, request, fresh_s), timeout_s)
        size_bytes = sum(map(pair_bytes, found.kvs))
        answer.hold(size_bytes)
        response = kv_pb2.RangeResponse(header=head, more=found.more, count=found.count)
        await self._pace_if_large(size_bytes)
        for at in range(0, len(found.kvs), SLICE_PAIRS):
            if at:
                await asyncio.sleep(0)
            pairs = found.kvs[at : at + SLICE_PAIRS]
            await self.loop_budget.spend(len(pairs))
            fill_kvs(response.kvs, pairs)
        return response

    async def _read_page(
        self, answer: Reservation, request: kv_pb2.RangeRequest, fresh_s: float, timeout_s: float
    ) -> tuple[common_pb2.ResponseHeader, RangePage]:
        """Read a page. If memory is short, try with less, because most pages are small."""
        sort = check_sort(request.sort_order, request.sort_target)
        limit = min(request.limit or RANGE_PAIRS_MAX, RANGE_PAIRS_MAX)
        async with open_reader(self._service, request, confirm_s(request, min(fresh_s, timeout_s))) as reader:
            room_bytes = answer.take_up_to(RANGE_ROOM_BYTES)
            is_short = room_bytes < RANGE_ROOM_BYTES
            start, end = covers(request.key, request.range_end)
            if is_short and not request.count_only and await reader.is_long(start, end, limit):
                raise NoRoomError(RANGE_ROOM_BYTES)  # an attempt would take long, and probably be in vain
            try:
                found = await reader.range(
                    start,
                    end,
                    limit=limit,
                    keys_only=request.keys_only,
                    count_only=request.count_only,
                    bytes_max=min(room_bytes, RANGE_BYTES_MAX),
                    revision=request.revision,
                    sort=sort,
                    skip_count=request.skip_count,
                    value_bytes_max=room_bytes if is_short else inf,
                )
            except LargeValueError:
                raise NoRoomError(RANGE_ROOM_BYTES) from None
            is_cut = found.more and len(found.kvs) < limit
            if is_short and (is_cut or sum(map(pair_bytes, found.kvs)) > room_bytes):
                raise NoRoomError(RANGE_ROOM_BYTES)
            return read_header(self._service, reader, of_past=request.revision > 0), found
