"""etcd: three durable members as local processes, called with gRPC's asyncio interface.

Requests are built by hand and answers are not parsed. No Python client of etcd could do less. Only the
unary workloads use generated code, as they do on raftstate.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import cycle
from pathlib import Path

import grpc
import grpc.aio
from typing_extensions import override

from bench.etcd_members import Members
from bench.load import OVER_GRPC
from bench.processes import last_words
from bench.systems import SelfHealing
from bench.systems.plain_grpc import open_channel
from bench.systems.workloads import PREFIX, Operation, Watched, checkpoints, mixed, reading
from chaos.errors import UnavailableError
from raftstate import connect_async
from raftstate.pb.etcd import rpc_pb2

WORKLOADS = ("put", "get", "get-follower", "mixed", "txn", "watch", "checkpoint", *OVER_GRPC)
NODES = 3
START_TIMEOUT_S = 30.0
QUIET = ("--logger=zap", "--log-level=error")
BATCH_PUTS_MAX = 128
"""etcd's limit for one transaction."""
_Call = Callable[[bytes], Awaitable[bytes]]


def missing() -> str | None:
    """Return how to install etcd, if it is missing."""
    return None if shutil.which("etcd") else "etcd is not installed (Debian: apt-get install etcd-server)"


def _field(number: int, value: bytes) -> bytes:
    """Return a field of bytes in protobuf's encoding."""
    size, length = bytearray(), len(value)
    while length > 0x7F:
        size.append(length & 0x7F | 0x80)
        length >>= 7
    size.append(length)
    return bytes((number << 3 | 2, *size)) + value


_SERIALIZABLE = bytes((7 << 3, 1))
_GREATER = bytes((1 << 3, 1))
_VERSION_0 = bytes((4 << 3, 0))
_READ_WRITE = bytes((1 << 3, 2))
PREFIX_END = PREFIX[:-1] + bytes((PREFIX[-1] + 1,))


class _KVStub:
    """What gRPC's generator would write. raftstate's copy of etcd's contract has messages, but no service."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.Put = channel.unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc_pb2.PutRequest.SerializeToString,
            response_deserializer=rpc_pb2.PutResponse.FromString,
            _registered_method=True,
        )
        self.Range = channel.unary_unary(
            "/etcdserverpb.KV/Range",
            request_serializer=rpc_pb2.RangeRequest.SerializeToString,
            response_deserializer=rpc_pb2.RangeResponse.FromString,
            _registered_method=True,
        )


class EtcdStore(SelfHealing):
    """A cluster of etcd. Writes and linearizable reads use its leader, other reads a follower.

    `channels`: to all members, the leader's first; each with the process id of its member. `addresses`: where
    the members serve, the leader first.
    """

    settings = "3 members, fsync before every acknowledgement, unary calls by grpc.aio"
    errors: type[Exception] = grpc.aio.AioRpcError

    def __init__(self, channels: Mapping[grpc.aio.Channel, int], addresses: Sequence[str]) -> None:
        self.pids = list(channels.values())
        self._pids = channels
        self.endpoints = addresses
        self.address = addresses[0]
        leader, follower, *_ = channels
        self._stub, self._stub_there = _KVStub(leader), _KVStub(follower)
        self._put: _Call = leader.unary_unary("/etcdserverpb.KV/Put")
        self._txn: _Call = leader.unary_unary("/etcdserverpb.KV/Txn")
        self._watch = leader.stream_stream("/etcdserverpb.Watch/Watch")
        self._watch_there = follower.stream_stream("/etcdserverpb.Watch/Watch")
        self._range: _Call = leader.unary_unary("/etcdserverpb.KV/Range")
        self._range_there: _Call = follower.unary_unary("/etcdserverpb.KV/Range")
        self._puts: Iterator[_Call] = cycle(
            [channel.unary_unary("/etcdserverpb.KV/Put") for channel in channels]
        )

    @override
    async def put(self, key: bytes, value: bytes) -> object:
        return await self._put(_field(1, key) + _field(2, value))

    @asynccontextmanager
    @override
    async def workload(self, name: str) -> AsyncIterator[Operation]:
        match name:
            case "put":
                yield self.put
            case "put-unary":
                yield lambda key, value: self._stub.Put(rpc_pb2.PutRequest(key=key, value=value))
            case "get-unary":
                yield lambda key, _: self._stub.Range(rpc_pb2.RangeRequest(key=key))
            case "get-unary-follower":
                yield lambda key, _: self._stub_there.Range(rpc_pb2.RangeRequest(key=key))
            case "put-pipeline":
                yield _Batches(self._txn).put
            case "get":
                yield reading(self._get)
            case "get-follower":
                yield reading(self._get_follower)
            case "mixed":
                yield mixed(self.put, reading(self._get))
            case "txn":
                yield self._put_if_there
            case "watch":
                call = self._watch()
                try:
                    await call.write(_field(1, _field(1, PREFIX) + _field(2, PREFIX_END)))
                    await call.read()  # the first answer confirms the watch
                    watched = Watched()
                    following = asyncio.create_task(_follow(call, watched))
                    try:
                        yield partial(self._put_and_see, watched)
                    finally:
                        following.cancel()
                finally:
                    call.cancel()
            case "checkpoint":
                async with connect_async("etcd://" + ",".join(self.endpoints), timeout=30) as client:
                    yield checkpoints(client)

    async def _get(self, key: bytes) -> object:
        return await self._range(_field(1, key))

    async def _get_follower(self, key: bytes) -> object:
        return await self._range_there(_field(1, key) + _SERIALIZABLE)

    async def _put_if_there(self, key: bytes, value: bytes) -> object:
        compare = _GREATER + _field(3, key) + _VERSION_0
        put = _field(2, _field(1, key) + _field(2, value))
        return await self._txn(_field(1, compare) + _field(2, put))

    async def _put_and_see(self, watched: Watched, key: bytes, value: bytes) -> None:
        await watched.until(_revision(await self._put(_field(1, key) + _field(2, value))))

    async def put_for_revision(self, key: bytes) -> int:
        """Put a key, and return the revision in the answer's header."""
        return _revision(await self._put(_field(1, key) + _field(2, b"1")))

    async def read_at_follower(self, key: bytes) -> tuple[int, None]:
        """Return a key's revision from a serializable read. etcd promises no age."""
        pair = dict(_fields(await self._range_there(_field(1, key) + _SERIALIZABLE))).get(2)
        revision = dict(_fields(pair))[3] if isinstance(pair, bytes) else 0
        assert isinstance(revision, int)
        return revision, None

    async def watch_at_follower(self, key: bytes) -> AsyncGenerator[int]:
        """Yield 0 once the follower has confirmed a watch, and then the revision of each change."""
        call = self._watch_there()
        try:
            await call.write(_field(1, _field(1, key)))
            await call.read()  # the first answer confirms the watch
            yield 0
            while (answer := await call.read()) is not grpc.aio.EOF:
                yield _revision(answer)
        finally:
            call.cancel()

    @override
    async def put_anywhere(self, key: bytes, value: bytes) -> object:
        """See `SelfHealing.put_anywhere`: each put goes to the next member."""
        return await next(self._puts)(_field(1, key) + _field(2, value))

    @override
    async def leader_pid(self) -> int:
        return self._pids[await agreed_leader(list(self._pids))]


class _Batches:
    """Sends the puts that are issued in one turn of the event loop as one transaction."""

    def __init__(self, txn: _Call) -> None:
        self._txn = txn
        self._puts: dict[bytes, bytes] = {}
        self._sending: asyncio.Task[None] | None = None

    async def put(self, key: bytes, value: bytes) -> None:
        # etcd refuses a transaction that has a key twice.
        if self._sending is None or key in self._puts or len(self._puts) == BATCH_PUTS_MAX:
            self._puts = {}
            self._sending = asyncio.create_task(self._send(self._puts))
        self._puts[key] = _field(2, _field(2, _field(1, key) + _field(2, value)))
        await self._sending

    async def _send(self, puts: dict[bytes, bytes]) -> None:
        if puts is self._puts:
            self._sending = None
        await self._txn(b"".join(puts.values()))


@asynccontextmanager
async def writer(address: str, *, batched: bool = False) -> AsyncIterator[Operation]:
    """Connect to a running member, and yield a put. `batched`: concurrent puts share a transaction."""
    async with grpc.aio.insecure_channel(address) as channel:
        call: _Call = channel.unary_unary("/etcdserverpb.KV/Put")

        async def put(key: bytes, value: bytes) -> object:
            return await call(_field(1, key) + _field(2, value))

        yield _Batches(channel.unary_unary("/etcdserverpb.KV/Txn")).put if batched else put


async def agreed_leader(channels: Sequence[grpc.aio.Channel]) -> grpc.aio.Channel:
    """Return the channel to the leader, as soon as all members agree on it.

    Raises `TimeoutError`.
    """
    async with asyncio.timeout(START_TIMEOUT_S):
        while True:
            found = [await _status(channel) for channel in channels]
            named = {leader for _, leader in found}
            for channel, (own, leader) in zip(channels, found, strict=True):
                if len(named) == 1 and own and own == leader:
                    return channel
            await asyncio.sleep(0.1)


async def _follow(call: grpc.aio.StreamStreamCall, watched: Watched) -> None:
    while (answer := await call.read()) is not grpc.aio.EOF:
        watched.reached(_revision(answer))


def _revision(answer: bytes) -> int:
    """Return the store's revision from an answer's header."""
    header = dict(_fields(answer))[1]
    assert isinstance(header, bytes)
    revision = dict(_fields(header))[3]
    assert isinstance(revision, int)
    return revision


async def _status(channel: grpc.aio.Channel) -> tuple[int, int]:
    """Return the ids of a member and of its leader; 0: unknown."""
    try:
        raw: bytes = await channel.unary_unary("/etcdserverpb.Maintenance/Status")(
            b"", timeout=1, wait_for_ready=True
        )
    except grpc.aio.AioRpcError:
        return 0, 0
    fields = dict(_fields(raw))
    header = fields.get(1)
    own = dict(_fields(header)).get(2, 0) if isinstance(header, bytes) else 0
    leader = fields.get(4, 0)
    return (own, leader) if isinstance(own, int) and isinstance(leader, int) else (0, 0)


def _fields(raw: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield the fields of a message. This only knows numbers and bytes, which is enough here."""
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = raw[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while at < len(raw):
        key = number()
        value: int | bytes = number()
        if key & 7 == 2:
            assert isinstance(value, int)
            at, value = at + value, raw[at : at + value]
        yield key >> 3, value


@asynccontextmanager
async def start(scratch: Path, program: str = "etcd", tls: Path | None = None) -> AsyncIterator[EtcdStore]:
    """See `System.start`. `tls`: the certificates of the members; None: no TLS."""
    folders = [scratch / f"etcd-{number}" for number in range(NODES)]
    with closing(Members(folders, (program, *QUIET), tls, peer_tls=tls is not None)) as members:
        members.start_all()
        pids = {members.addresses[number]: process.pid for number, process in members.processes.items()}
        channels = {open_channel(address, tls): pid for address, pid in pids.items()}
        try:
            try:
                leader = await agreed_leader(list(channels))
            except TimeoutError:
                raise UnavailableError(
                    f"etcd has no leader after {START_TIMEOUT_S:g} s; it printed: {last_words(scratch)}"
                ) from None
            addresses = sorted(pids, key=lambda address: pids[address] != channels[leader])
            yield EtcdStore({leader: channels[leader], **channels}, addresses)
        finally:
            for channel in channels:
                await channel.close()


async def add_user(channel: grpc.aio.Channel, name: bytes, prefix: bytes) -> str:
    """Add a user who may read and write the keys with a prefix, and return its password.

    From then on, each call needs a user.
    """
    password = secrets.token_urlsafe()
    right = _READ_WRITE + _field(2, prefix) + _field(3, prefix[:-1] + bytes((prefix[-1] + 1,)))
    for method, request in (
        ("RoleAdd", _field(1, name)),
        ("RoleGrantPermission", _field(1, name) + _field(2, right)),
        ("UserAdd", _field(1, name) + _field(2, password.encode())),
        ("UserGrantRole", _field(1, name) + _field(2, name)),
        # etcd checks users only if it has an administrator with this name.
        ("UserAdd", _field(1, b"root") + _field(2, secrets.token_urlsafe().encode())),
        ("UserGrantRole", _field(1, b"root") + _field(2, b"root")),
        ("AuthEnable", b""),
    ):
        await channel.unary_unary(f"/etcdserverpb.Auth/{method}")(request, timeout=START_TIMEOUT_S)
    return password
