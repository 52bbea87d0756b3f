"""Calls to raftstate with generated gRPC code alone, as a program in another language makes them.

They use no session, and nothing of the Python client.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import grpc.aio

from bench.systems.workloads import Operation
from chaos.errors import UnavailableError
from raftstate._util.tls import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc, pipeline_pb2, pipeline_pb2_grpc, txn_pb2

BATCH_PUTS_MAX = 512
"""The contract's limit for one batch."""


def open_channel(address: str, tls: Path | None) -> grpc.aio.Channel:
    """Return a channel to a node. `tls`: a folder with certificates; None: no TLS."""
    options = [("grpc.enable_http_proxy", 0)]
    if tls is None:
        return grpc.aio.insecure_channel(address, options)
    files = [(tls / name).read_bytes() for name in (CA_FILE, KEY_FILE, CERTIFICATE_FILE)]
    return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*files), options)


def unary_put(channel: grpc.aio.Channel) -> Operation:
    """Return a put that is a call of its own."""
    stub = kv_pb2_grpc.KVStub(channel)
    return lambda key, value: stub.Put(kv_pb2.PutRequest(key=key, value=value))


def unary_get(channel: grpc.aio.Channel) -> Operation:
    """Return a linearizable get that is a call of its own."""
    stub = kv_pb2_grpc.KVStub(channel)
    return lambda key, _: stub.Get(kv_pb2.GetRequest(key=key))


@asynccontextmanager
async def pipelined_put(channel: grpc.aio.Channel) -> AsyncIterator[Operation]:
    """Open `Pipeline.Write`, and yield a put. Puts that are issued together share a batch.

    A put raises `UnavailableError` if it is refused.
    """
    pipeline = _Pipeline()
    call = pipeline_pb2_grpc.PipelineStub(channel).Write(pipeline.batches())
    receiving = asyncio.create_task(pipeline.receive(call))
    try:
        yield pipeline.put
    finally:
        receiving.cancel()
        call.cancel()


class _Pipeline:
    def __init__(self) -> None:
        self._serials = count(1)
        self._unsent: asyncio.Queue[pipeline_pb2.Command] = asyncio.Queue()
        self._waiting: dict[int, asyncio.Future[None]] = {}

    async def put(self, key: bytes, value: bytes) -> None:
        serial = next(self._serials)
        answer = self._waiting[serial] = asyncio.get_running_loop().create_future()
        pair = txn_pb2.PutCommand(key=key, value=value)
        self._unsent.put_nowait(pipeline_pb2.Command(serial=serial, put=pair))
        await answer

    async def batches(self) -> AsyncIterator[pipeline_pb2.CommandBatch]:
        while True:
            commands = [await self._unsent.get()]
            while not self._unsent.empty() and len(commands) < BATCH_PUTS_MAX:
                commands.append(self._unsent.get_nowait())
            yield pipeline_pb2.CommandBatch(commands=commands)

    async def receive(self, replies: AsyncIterator[pipeline_pb2.BatchReply]) -> None:
        async for reply in replies:
            for serial in reply.serials:
                self._waiting.pop(serial).set_result(None)
            for answer in reply.answers:
                waiting = self._waiting.pop(answer.serial)
                if answer.HasField("error"):
                    waiting.set_exception(UnavailableError(f"a put was refused: {answer.error.message}"))
                else:
                    waiting.set_result(None)
