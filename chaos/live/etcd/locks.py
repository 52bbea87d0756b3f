"""Workers that take turns at a lock of etcd's Lock service.

The fencing token is the revision that created the holder's key. A guarded write compares only that, as etcd's
clients do. So if a node grants the lock too early, two holders' writes succeed, and the checker sees them.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress

import grpc.aio

from chaos.history import Recorder
from chaos.live.etcd.calls import Calls
from chaos.live.programs import ACQUIRE_TIMEOUT_S, THINK_S, WORKERS
from raftstate.pb.etcd import rpc_pb2 as pb

LOCK = "etcd-lock"
TTL_S = 2
"""The shortest lease. None is renewed, so waiters lose theirs, too."""
STALL_S = 2 * TTL_S
STALL_EVERY, FIRST_STALL = 20, 3
"""At these turns, the holder stalls for longer than its lease, and then writes on."""


class LockWorkers:
    """Records operations for the model `lock`, beside those of the library's programs."""

    def __init__(self, recorder: Recorder, now_ns: Callable[[], int]) -> None:
        self._recorder = recorder
        self._now_ns = now_ns
        self._processes = itertools.count(WORKERS)
        self._turns = itertools.count()

    async def work(self, calls: Calls) -> None:
        """Be one worker, until cancelled."""
        process = next(self._processes)
        while True:
            acquiring = self._recorder.invoke(process, "acquire", LOCK, None, self._now_ns())
            held = await _acquire(calls)
            if held is None:
                self._recorder.end(acquiring, "fail", self._now_ns())
            else:
                self._recorder.end(acquiring, "ok", self._now_ns(), held.create_revision)
                await self._hold(calls, held, process)
            await asyncio.sleep(THINK_S)

    async def _hold(self, calls: Calls, held: pb.KeyValue, process: int) -> None:
        stalls = next(self._turns) % STALL_EVERY == FIRST_STALL
        for pause_s in (0, THINK_S, STALL_S if stalls else THINK_S):
            await asyncio.sleep(pause_s)
            await self._write_under(calls, held, process)
        # This is not recorded, because it also succeeds for a lock that was lost.
        with suppress(grpc.aio.AioRpcError):  # then the lease's end frees the lock
            await calls.call("/v3lockpb.Lock/Unlock", pb.UnlockRequest(key=held.key), pb.Done)

    async def _write_under(self, calls: Calls, held: pb.KeyValue, process: int) -> None:
        token = held.create_revision
        request = pb.TxnRequest(
            compare=[pb.Compare(key=held.key, target="CREATE", create_revision=token)],
            success=[pb.RequestOp(request_put=pb.PutRequest(key=b"etcd-guarded", value=b"%d" % token))],
        )
        writing = self._recorder.invoke(process, "guard", LOCK, token, self._now_ns())
        try:
            done = await calls.txn(request)
            self._recorder.end(writing, "ok" if done.succeeded else "fail", self._now_ns())
        except grpc.aio.AioRpcError:
            self._recorder.end(writing, "info", self._now_ns())


async def _acquire(calls: Calls) -> pb.KeyValue | None:
    """Return the holder's key; None: the lock was not granted, or is lost already."""
    try:
        lease = await calls.call(
            "/etcdserverpb.Lease/LeaseGrant", pb.GrantRequest(TTL=TTL_S), pb.LeaseResponse
        )
        request = pb.CampaignRequest(name=LOCK.encode(), lease=lease.ID)
        locked = await calls.call("/v3lockpb.Lock/Lock", request, pb.LockResponse, ACQUIRE_TIMEOUT_S)
        return await calls.get(locked.key)
    except grpc.aio.AioRpcError:
        return None
