"""Random writes over a network that loses, delays and repeats them, compared with their expected effect."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import grpc
import pytest

import raftstate
from raftstate import Get, Put, where
from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.etcd.calls import TXN
from raftstate.engines.etcd.members import Members
from tests.support.etcd_server import needs_etcd

LATE_S = 0.5

pytestmark = [needs_etcd, pytest.mark.processes]


class BadNetwork:
    """Replaces `Members.unary`. `late` has the copies that are still on their way."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._unary: Any = Members.unary
        self.late: list[asyncio.Task[None]] = []

    async def carry(self, *call: Any) -> Any:
        """Make a call. A tenth of all transactions fails, and a few are delivered again later."""
        fate = self._rng.random() if call[2] is TXN else 1.0
        if fate < 0.07:
            self.late.append(asyncio.create_task(self._deliver(self._rng.random() * LATE_S, *call)))
        reply = None if fate < 0.05 else await self._unary(*call)
        if fate < 0.05 or 0.07 <= fate < 0.12:
            raise RpcFailure(call[1], grpc.StatusCode.UNAVAILABLE, "the connection broke", None)
        return reply

    async def _deliver(self, after_s: float, *call: Any) -> None:
        await asyncio.sleep(after_s)
        await self._unary(*call)


async def work(store: raftstate.AsyncClient, key: str, rng: random.Random, steps: int) -> int:
    """Write a key in all ways, and check each answer. Return the version that the key must have in
    the end."""
    version = 0
    for _ in range(steps):
        choice = rng.randrange(4)
        if choice == 0:
            before = (await store.put(key, b"put", prev_kv=True)).prev_kv
            assert (before.version if before else 0) == version
            version += 1
        elif choice == 1:
            expected = version + rng.randrange(2)
            txn = store.txn().when(where(key).version == expected).then(Put(key, b"txn"), Get(key))
            done = await txn.otherwise(Get(key)).commit()
            assert done.succeeded == (expected == version)
            version += done.succeeded
            found = done.responses[-1]
            assert (found.version if isinstance(found, raftstate.KeyValue) else 0) == version
        elif choice == 2:
            gone = await store.delete(key, prev_kv=True)
            assert [pair.version for pair in gone.prev_kvs] == [version] * (version > 0)
            version = 0
        else:
            write = asyncio.create_task(store.put(key, b"cancelled"))
            await asyncio.sleep(rng.random() * 0.005)
            write.cancel()
            await asyncio.wait([write])
            await store.put(key, b"after it")
            found = await store.get(key)
            assert found is not None
            assert found.value == b"after it"
            version = found.version
    return version


@pytest.mark.parametrize("steps", [15, pytest.param(500, marks=pytest.mark.slow)])
async def test_each_write_is_done_once_and_gets_a_correct_answer(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    rng = random.Random(steps)
    network = BadNetwork(rng)

    async def unary(*call: Any) -> Any:
        return await network.carry(*call)

    keys = [f"app/key {number}" for number in range(15)]
    with monkeypatch.context() as patched:
        patched.setattr(Members, "unary", unary)
        versions = await asyncio.gather(*(work(store, key, rng, steps) for key in keys))
    assert network.late
    await asyncio.gather(*network.late)
    found = {pair.key.decode(): pair.version async for pair in store.scan(prefix="app/")}
    assert found == {key: version for key, version in zip(keys, versions, strict=True) if version}
