"""The floor: a node's gRPC port, with handlers that only read a request and send a fixed answer.

    python -m bench.systems.floor HOST:PORT

No node on this port can be faster, whatever it leaves out.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.load import VALUE_BYTES
from bench.processes import last_words, servers
from chaos.errors import UnavailableError
from raftstate._util.address import split_address
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.node.eager import Eager
from raftstate.server.rpc.port.call import read
from raftstate.server.rpc.port.core import Call, CoreServer
from raftstate.server.rpc.server import PORT_OPTIONS
from raftstate.supervisor import START_TIMEOUT_S, free_ports

_HEADER = pb.Header(cluster_id=1, member_id=1, revision=1, raft_term=1)
_RENEW = "/etcdserverpb.Lease/LeaseKeepAlive"
_MESSAGES = {
    "/etcdserverpb.KV/Put": pb.PutResponse(header=_HEADER),
    "/etcdserverpb.KV/Range": pb.RangeResponse(header=_HEADER, kvs=[{"value": bytes(VALUE_BYTES)}]),
    "/etcdserverpb.KV/Txn": pb.TxnResponse(header=_HEADER, succeeded=True),
    "/etcdserverpb.Lease/LeaseGrant": pb.LeaseResponse(header=_HEADER, ID=1, TTL=60),
    _RENEW: pb.LeaseResponse(header=_HEADER, ID=1, TTL=60),
}
_ANSWERS = {path: message.SerializeToString() for path, message in _MESSAGES.items()}


class Ports(NamedTuple):
    """Three processes, each with such a port."""

    endpoints: list[str]
    pids: list[int]


@asynccontextmanager
async def start(scratch: Path) -> AsyncIterator[Ports]:
    """Run the processes. Raises `UnavailableError` if they don't listen in time."""
    endpoints = [f"127.0.0.1:{port}" for port in free_ports(3)]
    commands = {f"floor-{at}": [sys.executable, "-m", __name__, each] for at, each in enumerate(endpoints)}
    with servers(commands, scratch) as pids:
        try:
            await asyncio.wait_for(asyncio.gather(*map(_until_open, endpoints)), START_TIMEOUT_S)
        except TimeoutError:
            raise UnavailableError(f"the floor has not started; it printed: {last_words(scratch)}") from None
        yield Ports(endpoints, list(pids.values()))


async def _until_open(endpoint: str) -> None:
    while True:
        with suppress(ConnectionRefusedError):
            _, writer = await asyncio.open_connection(*split_address(endpoint))
            writer.close()
            return
        await asyncio.sleep(0.05)


async def _answer(call: Call) -> None:
    with suppress(ConnectionResetError):  # the client cancels its stream after one renewal
        if call.path == _RENEW:
            while await read(call) is not None:
                await call.write(_ANSWERS[_RENEW])
            call.finish()
        else:
            await read(call)
            call.finish(message=_ANSWERS[call.path])


async def _serve(address: str) -> None:
    def ended(_call: Eager, _result: None, error: BaseException | None) -> None:
        if error is not None:
            raise error

    server = CoreServer(PORT_OPTIONS, lambda call: Eager(_answer(call), ended).step())
    server.listen(address)
    server.start()
    gc.freeze()
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve(sys.argv[1]))
