"""The unary methods of the KV service. Its stream of reads is in `read_stream`."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable

from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2, txn_pb2
from raftstate.server.machine.types import KeyValue, covers
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.service import STALENESS_MS_DEFAULT
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.call_groups import CallGroups
from raftstate.server.rpc.conversion import fill_kv, fill_kvs, fill_txn, open_reader, pair_count, read_header
from raftstate.server.rpc.pace import Pace
from raftstate.server.rpc.plain_writes import PlainWrites
from raftstate.server.rpc.validation import check_get, check_range, check_sort
from raftstate.server.rpc.writing import outcome

RANGE_BYTES_MAX = 3 << 20
"""The maximum size of a Range reply (but it has at least one pair). It is below 4 MiB, the default limit of
gRPC clients. To read the rest of a range, clients send further requests.
"""
RANGE_PAIRS_MAX = 10_000
"""Converting a pair takes about 1 us on the event loop. A reply of many small pairs must not delay
heartbeats.
"""
LARGE_BYTES_MIN = 64 << 10
"""Answers of this size are spread over the turns of the loop. Copying a hundred large values in one turn
takes longer than followers wait for a heartbeat.
"""
PAIR_BYTES = 1 << 10
"""This many bytes of a value take about as much time as a small pair."""


def confirm_s(request: kv_pb2.GetRequest | kv_pb2.RangeRequest, timeout_s: float) -> float:
    """Return how long a read may wait for the state to be fresh enough, in s."""
    if not request.fail_if_stale or request.consistency != common_pb2.CONSISTENCY_BOUNDED:
        return timeout_s
    return min(timeout_s, (request.max_staleness_ms or STALENESS_MS_DEFAULT) / 1_000)


class KVHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService, pace: Pace, writes: PlainWrites) -> None:
        self._service = service
        self._writes = writes
        self._pace = pace
        self._large_pace = Pace()  # small answers don't wait in this line
        self._usual_gets = CallGroups(self._get_together, write=False)
        self._other_gets = CallGroups(self._get_together, write=False)

    async def put(self, request: kv_pb2.PutRequest, timeout_s: float) -> kv_pb2.PutResponse:
        """Store a value under a key."""
        command = pipeline_pb2.Command()
        put = command.put
        put.key, put.value, put.lease = request.key, request.value, request.lease
        put.prev_kv, put.needs = request.prev_kv, request.needs
        head, answer = await self._writes.apply(command, request.context, timeout_s)
        response = kv_pb2.PutResponse(header=head)
        if answer.prev_kvs:
            fill_kv(response.prev_kv, answer.prev_kvs[0])
        return response

    async def delete(self, request: kv_pb2.DeleteRequest, timeout_s: float) -> kv_pb2.DeleteResponse:
        """Delete a key, or a range of them."""
        command = pipeline_pb2.Command(
            delete=txn_pb2.DeleteCommand(
                key=request.key, range_end=request.range_end, prev_kv=request.prev_kv
            )
        )
        head, answer = await self._writes.apply(command, request.context, timeout_s)
        response = kv_pb2.DeleteResponse(header=head, deleted=answer.deleted)
        await self._pace.spend(len(answer.prev_kvs))
        fill_kvs(response.prev_kvs, answer.prev_kvs)
        return response

    async def txn(self, request: kv_pb2.TxnRequest, timeout_s: float) -> kv_pb2.TxnResponse:
        """Compare, then run one of two lists of operations, in one step."""
        if not request.HasField("txn"):
            raise InvalidArgumentError(
                "txn is missing; give one, even if it has no compares or operations", field="txn"
            )
        command = pipeline_pb2.Command(txn=request.txn)
        head, answer = await self._writes.apply(command, request.context, timeout_s)
        done = outcome(answer.txn)
        response = kv_pb2.TxnResponse(header=head)
        await self._pace.spend(pair_count(done))
        fill_txn(response.result, done)
        return response

    async def compact(self, request: kv_pb2.CompactRequest, timeout_s: float) -> kv_pb2.CompactResponse:
        """Forget the history before a revision."""
        command = pipeline_pb2.Command(compact=pipeline_pb2.CompactCommand(revision=request.revision))
        head, _ = await self._writes.apply(command, request.context, timeout_s)
        return kv_pb2.CompactResponse(header=head)

    async def erase(self, request: kv_pb2.EraseRequest, timeout_s: float) -> kv_pb2.EraseResponse:
        """Delete a key together with its history."""
        erase = pipeline_pb2.EraseCommand(key=request.key, keep_other_history=request.keep_other_history)
        command = pipeline_pb2.Command(erase=erase)
        head, answer = await self._writes.apply(command, request.context, timeout_s)
        return kv_pb2.EraseResponse(header=head, deleted=answer.deleted)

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
        """Return the pair under a key. Gets that want the same state share a read transaction."""
        check_get(request)
        if current_caller.get().is_program:  # an embedded node answers without any wait
            [(head, kv)] = await self._get_together(None, [request], timeout_s)
        else:
            state = (
                request.consistency,
                request.max_staleness_ms,
                request.fail_if_stale,
                request.min_applied_index,
                request.revision,
            )
            # Only a linearizable get saves a round to the leader by waiting for others. It must not wait for
            # gets whose state may take longer than a round.
            is_usual = not (request.consistency or request.min_applied_index)
            gets = self._usual_gets if is_usual else self._other_gets
            head, kv = await gets.call(state, request, 0, timeout_s, may_linger=is_usual)
        response = kv_pb2.GetResponse(header=head)
        if kv is not None:
            await self._pace_if_large(len(kv.value))
            fill_kv(response.kv, kv)
        return response

    async def _get_together(
        self, _state: Hashable, requests: list[kv_pb2.GetRequest], timeout_s: float
    ) -> list[tuple[common_pb2.ResponseHeader, KeyValue | None]]:
        revision, keys = requests[0].revision, [request.key for request in requests]
        wanted = [(key, revision) for key in dict.fromkeys(keys)]
        pairs: dict[bytes, KeyValue | None] = {}
        # A get fails only for its revision, which all share, or for damage, which ends all reads.
        async with open_reader(self._service, requests[0], confirm_s(requests[0], timeout_s)) as reader:
            while rest := wanted[len(pairs) :]:
                if pairs:
                    await asyncio.sleep(0)
                for (key, _), found in zip(rest, await reader.get_many(rest, RANGE_BYTES_MAX), strict=False):
                    if isinstance(found, Exception):
                        raise found
                    pairs[key] = found
            head = read_header(self._service, reader, of_past=revision > 0)
        return [(head, pairs[key]) for key in keys]

    async def _pace_if_large(self, size_bytes: int) -> None:
        if size_bytes >= LARGE_BYTES_MIN:
            await self._large_pace.spend(size_bytes // PAIR_BYTES)

    async def range(self, request: kv_pb2.RangeRequest, timeout_s: float) -> kv_pb2.RangeResponse:
        """Return the pairs of a range, in the requested order."""
        check_range(request)
        sort = check_sort(request.sort_order, request.sort_target)
        start, end = covers(request.key, request.range_end)
        async with open_reader(self._service, request, confirm_s(request, timeout_s)) as reader:
            found = await reader.range(
                start,
                end,
                limit=min(request.limit or RANGE_PAIRS_MAX, RANGE_PAIRS_MAX),
                keys_only=request.keys_only,
                count_only=request.count_only,
                bytes_max=RANGE_BYTES_MAX,
                revision=request.revision,
                sort=sort,
                skip_count=request.skip_count,
            )
            head = read_header(self._service, reader, of_past=request.revision > 0)
        response = kv_pb2.RangeResponse(header=head, more=found.more, count=found.count)
        await self._pace_if_large(sum([len(kv.value) for kv in found.kvs]))
        await self._pace.spend(len(found.kvs))
        fill_kvs(response.kvs, found.kvs)
        return response
