"""A program in another language: it makes plain puts and gets, several at once, so that they share their
work. Some puts are transactions, are invalid, have little time, or are cancelled. None is sent twice.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING

from chaos.sim.run.events import BURST_PROCESS, Event
from chaos.sim.run.wire import SimWire
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.transport import Method
from raftstate.pb.v1 import common_pb2, kv_pb2
from raftstate.server.rpc.call_groups import BUSY_CALLS_MIN

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation

PUT = Method("KV/Put", kv_pb2.PutRequest, kv_pb2.PutResponse)
TXN = Method("KV/Txn", kv_pb2.TxnRequest, kv_pb2.TxnResponse)
GET = Method("KV/Get", kv_pb2.GetRequest, kv_pb2.GetResponse)
PAUSE_S = 1.0
"""The mean time between two rounds. Puts with unknown outcomes make the history hard to check."""
TIMEOUT_S = (0.01, 0.5, 2.0, 2.0, 2.0, 2.0)
NO_SUCH_LEASE = (1 << 62) + 1


class PlainCaller:
    """Calls one node after another. `number`: tells it from the other callers of the simulation."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self._sim = sim
        self._random = random.Random(f"{sim.seed}/plain/{number}")
        self._wire = SimWire(sim, self._random)
        self.is_busy = False

    async def work(self) -> None:
        """Make rounds of calls until the faults end."""
        while True:
            await asyncio.sleep(self._random.expovariate(1 / PAUSE_S))
            if self._sim.healing:
                return
            address = self._random.choice([node.addresses[1] for node in self._sim.cluster.nodes.values()])
            self.is_busy = True
            with self._wire.in_one_packet():
                keys = self._random.sample(self._sim.long_keys.storable, 3)
                puts = [self._put(address, key) for key in keys]
                # The first gets are enough to make the later ones wait for them.
                gets = [self._get(address, 0) for _ in range(BUSY_CALLS_MIN)]
                gets += [self._get(address, self._random.uniform(0, 0.005)) for _ in range(2)]
                await asyncio.gather(*puts, *gets)
            self.is_busy = False

    async def _get(self, address: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        sim, invoke_ns, key = self._sim, self._sim.now_ns, self._random.choice(self._sim.long_keys.known)
        try:
            response = await self._wire.unary(address, GET, kv_pb2.GetRequest(key=key), 2.0)
        except RpcFailure:
            return  # a read may fail
        value = response.kv.value if response.HasField("kv") else None
        sim.ended(Event(BURST_PROCESS, "read", key, value, invoke_ns, sim.now_ns, "ok"))

    async def _put(self, address: str, key: bytes) -> None:
        sim, invoke_ns, value = self._sim, self._sim.now_ns, self._sim.new_value()
        lease = NO_SUCH_LEASE if self._random.random() < 0.15 else 0
        cancel_s = self._random.uniform(0, 0.01) if self._random.random() < 0.05 else None
        outcome = "info"
        try:
            async with asyncio.timeout(cancel_s):
                revision = await self._send_put(address, key, value, lease)
        except RpcFailure as failure:
            error = failure.error or common_pb2.Error()
            if error.code == common_pb2.ERROR_CODE_LEASE_NOT_FOUND and not lease:
                sim.violated("plain_calls", f"the put of {value!r} got the error of another: {error.message}")
            if lease or error.outcome == common_pb2.OUTCOME_NOT_APPLIED:
                outcome = "never"
        except TimeoutError:
            outcome = "never" if lease else "info"
        else:
            if lease:
                sim.violated("plain_calls", f"the put of {value!r} names no lease that exists, and was done")
            sim.views.shown(sim.now_ns, revision)
            outcome = "ok"
        end_ns = None if outcome == "info" else sim.now_ns
        sim.ended(Event(BURST_PROCESS, "write", key, value, invoke_ns, end_ns, outcome))

    async def _send_put(self, address: str, key: bytes, value: bytes, lease: int) -> int:
        """Send a put, or a transaction that also reads it back. Return its revision."""
        timeout_s = self._random.choice(TIMEOUT_S)
        if self._random.random() < 0.5:
            request = kv_pb2.PutRequest(key=key, value=value, lease=lease)
            return (await self._wire.unary(address, PUT, request, timeout_s)).header.revision
        operations = [{"put": {"key": key, "value": value, "lease": lease}}, {"range": {"key": key}}]
        done = await self._wire.unary(address, TXN, kv_pb2.TxnRequest(txn={"success": operations}), timeout_s)
        read = [pair.value for pair in done.result.responses[1].range.kvs]
        if read != [value]:
            self._sim.violated("plain_calls", f"a transaction has put {value!r}, and then read {read!r}")
        return done.header.revision
