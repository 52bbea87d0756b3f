"""A program on etcd. It has one connection, with streams for its renewals and its watches."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import grpc.aio
from google.protobuf.message import Message
from typing_extensions import override

from bench.fleet.program import ADDRESS, TTL_S, Program, Target
from bench.fleet.tasks import STORE_ERRORS, Tasks
from bench.systems.etcd import BATCH_PUTS_MAX
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.protocol.clocks import boot_s

_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),  # else all programs of a process share one connection
    ("grpc.enable_http_proxy", 0),
)
_TIMEOUT_S = 5.0


class _Watch(NamedTuple):
    request: pb.WatchCreate
    on_change: Callable[[int], None]
    begun: asyncio.Event


def _end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes((prefix[-1] + 1,))


async def _read(stream: grpc.aio.StreamStreamCall) -> bytes:
    answer: bytes = await stream.read()
    if answer is grpc.aio.EOF:
        raise EOFError("etcd has ended the stream")
    return answer


class EtcdProgram(Program):
    """Implements `Program`. It starts at a random member, and moves to the next one after an error."""

    def __init__(self, target: Target, tasks: Tasks) -> None:
        self._target = target
        self._tasks = tasks
        self._member = random.randrange(len(target.addresses))
        self._channel = self._connect()
        self._watches: dict[int, _Watch] = {}
        self._unsent: asyncio.Queue[pb.WatchCreate] = asyncio.Queue()
        self._renewed_s: dict[int, float] = {}
        self._registration_lease = self._lock_lease = 0

    async def call(self, method: str, request: Message, timeout_s: float = _TIMEOUT_S) -> bytes:
        """Make a unary call, and return the encoded answer."""
        channel = self._channel
        send = channel.unary_unary(f"/etcdserverpb.{method}")
        try:
            return bytes(await send(request.SerializeToString(), timeout=timeout_s))
        except STORE_ERRORS:
            self._leave(channel)
            raise

    @override
    async def put(self, key: bytes, timeout_s: float = _TIMEOUT_S) -> int:
        answer = await self.call("KV/Put", pb.PutRequest(key=key, value=b"1"), timeout_s)
        return pb.PutResponse.FromString(answer).header.revision

    @override
    async def put_through_failover(self, key: bytes) -> int:
        return await self.put(key, 0.5)  # etcd drops a put that it has forwarded to a dead leader

    @override
    async def get(self, key: bytes) -> None:
        await self._range(pb.RangeRequest(key=key))

    @override
    async def local_revision(self, key: bytes) -> int:
        pairs = await self._range(pb.RangeRequest(key=key, serializable=True))
        return pairs[0].mod_revision if pairs else 0

    @override
    async def created(self, prefix: bytes) -> set[tuple[bytes, int]]:
        pairs = await self._range(pb.RangeRequest(key=prefix, range_end=_end_of(prefix)))
        return {(pair.key, pair.create_revision) for pair in pairs}

    @override
    async def has_keys(self, prefix: bytes) -> bool:
        return bool(await self._range(pb.RangeRequest(key=prefix, range_end=_end_of(prefix), limit=1)))

    @override
    async def put_expiring(self, keys: list[bytes], ttl_s: int) -> None:
        pairs = zip(keys, await asyncio.gather(*(self._grant(ttl_s) for _ in keys)), strict=True)
        puts = [{"request_put": pb.PutRequest(key=key, value=b"1", lease=lease)} for key, lease in pairs]
        batches = (puts[at : at + BATCH_PUTS_MAX] for at in range(0, len(puts), BATCH_PUTS_MAX))
        await asyncio.gather(*(self.call("KV/Txn", pb.TxnRequest(success=batch)) for batch in batches))

    @override
    async def register(self, key: bytes, ttl_s: int = TTL_S) -> None:
        self._registration_lease = await self._keep_lease(ttl_s)
        await self.call("KV/Put", pb.PutRequest(key=key, value=ADDRESS, lease=self._registration_lease))

    @override
    async def unregister(self) -> None:
        await self.call("Lease/LeaseRevoke", pb.LeaseRequest(ID=self._registration_lease))

    @override
    def renewed_s(self) -> float:
        return self._renewed_s[self._registration_lease]

    @override
    async def watch(self, key: bytes, on_change: Callable[[int], None], is_prefix: bool = True) -> None:
        if not self._watches:
            self._tasks.spawn(self._keep_stream("Watch/Watch", self._follow))
        end = _end_of(key) if is_prefix else b""
        request = pb.WatchCreate(key=key, range_end=end, watch_id=len(self._watches) + 1)
        watch = self._watches[request.watch_id] = _Watch(request, on_change, asyncio.Event())
        self._unsent.put_nowait(request)
        await watch.begun.wait()

    @override
    async def mirror(self, prefix: bytes) -> None:
        await self.created(prefix)
        await self.watch(prefix, lambda revision: None)

    @override
    async def lock(self, name: bytes) -> None:
        lease = await self._keep_lease(TTL_S)
        request = pb.CampaignRequest(name=name, lease=lease)
        await self._channel.unary_unary("/v3lockpb.Lock/Lock")(request.SerializeToString())
        self._lock_lease = lease

    @override
    async def unlock(self) -> None:
        lease, self._lock_lease = self._lock_lease, 0
        await self.call("Lease/LeaseRevoke", pb.LeaseRequest(ID=lease))

    @override
    def has_lost_lock(self) -> bool:
        return bool(self._lock_lease) and boot_s() > self._renewed_s[self._lock_lease] + TTL_S

    @override
    async def close(self) -> None:
        await self._channel.close()

    def _connect(self) -> grpc.aio.Channel:
        address, tls = self._target.addresses[self._member], self._target.tls
        if tls is None:
            return grpc.aio.insecure_channel(address, _OPTIONS)
        files = (Path(tls, name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt"))
        return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*files), _OPTIONS)

    def _leave(self, failed: grpc.aio.Channel) -> None:
        if failed is self._channel:
            self._member = (self._member + 1) % len(self._target.addresses)
            self._channel = self._connect()

    async def _range(self, request: pb.RangeRequest) -> list[pb.KeyValue]:
        return list(pb.RangeResponse.FromString(await self.call("KV/Range", request, 30)).kvs)

    async def _grant(self, ttl_s: int) -> int:
        answer = await self.call("Lease/LeaseGrant", pb.GrantRequest(TTL=ttl_s))
        return pb.LeaseResponse.FromString(answer).ID

    async def _keep_lease(self, ttl_s: int) -> int:
        lease = await self._grant(ttl_s)
        self._renewed_s[lease] = boot_s()

        async def renew(stream: grpc.aio.StreamStreamCall) -> None:
            while True:
                await asyncio.sleep(self._renewed_s[lease] + ttl_s / 3 - boot_s())
                sent_s = boot_s()
                await stream.write(pb.LeaseRequest(ID=lease).SerializeToString())
                if pb.LeaseResponse.FromString(await _read(stream)).TTL <= 0:
                    return
                self._renewed_s[lease] = sent_s

        self._tasks.spawn(self._keep_stream("Lease/LeaseKeepAlive", renew))
        return lease

    async def _keep_stream(
        self, method: str, use: Callable[[grpc.aio.StreamStreamCall], Awaitable[None]]
    ) -> None:
        """Open a stream again after each break, until `use` returns."""
        while True:
            channel = self._channel
            stream = channel.stream_stream(f"/etcdserverpb.{method}")()
            try:
                return await use(stream)
            except STORE_ERRORS:
                self._leave(channel)
                await asyncio.sleep(random.uniform(0.05, 0.15))
            finally:
                stream.cancel()

    async def _follow(self, stream: grpc.aio.StreamStreamCall) -> None:
        self._unsent = asyncio.Queue()
        for watch in self._watches.values():
            self._unsent.put_nowait(watch.request)
        sending = self._tasks.spawn(self._send_watches(stream))
        try:
            while True:
                answer = pb.WatchResponse.FromString(await _read(stream))
                if answer.canceled:
                    raise EOFError("etcd has cancelled a watch")
                request, on_change, begun = self._watches[answer.watch_id]
                if not begun.is_set():
                    request.start_revision = answer.header.revision + 1
                    begun.set()
                for event in answer.events:
                    request.start_revision = event.kv.mod_revision + 1
                    on_change(event.kv.mod_revision)
        finally:
            sending.cancel()

    async def _send_watches(self, stream: grpc.aio.StreamStreamCall) -> None:
        with suppress(*STORE_ERRORS):  # the reader gets the same error, and opens a new stream
            while True:
                await stream.write(
                    pb.WatchRequest(create_request=await self._unsent.get()).SerializeToString()
                )
