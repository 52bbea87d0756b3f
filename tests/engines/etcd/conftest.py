"""An etcd for these tests, and a network in front of it that can lose messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

import raftstate
from raftstate.client.connection.errors import RpcFailure
from raftstate.engines.etcd.calls import TXN
from raftstate.engines.etcd.members import Members
from tests.engines.etcd.shared import log_in, shared_etcd
from tests.support.etcd_server import EtcdServer


@pytest.fixture(scope="package")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    with shared_etcd(tmp_path_factory.mktemp("etcd")) as server:
        yield server


@pytest.fixture(autouse=True)
def _as_app(monkeypatch: pytest.MonkeyPatch) -> None:
    log_in(monkeypatch)


@pytest.fixture
def url(etcd: EtcdServer) -> str:
    with raftstate.connect(etcd.url, timeout=60) as store:
        store.delete("app/", prefix=True)
    return etcd.url


class Network:
    """Loses transactions on their way: the next `lose_requests` requests, and the next `lose_answers`
    answers."""

    def __init__(self, unary: Callable[..., Any]) -> None:
        self._unary = unary
        self.lose_answers = 0
        self.lose_requests = 0
        self.lost: list[Callable[[], Any]] = []
        """Functions that send the lost requests after all."""
        self.has_lost = asyncio.Event()

    async def __call__(
        self, members: Members, address: str, method: Any, request: Any, *timeouts: float
    ) -> Any:
        """Replace `Members.unary`."""
        broken = RpcFailure(address, grpc.StatusCode.UNAVAILABLE, "the connection broke", None)
        if method is TXN and self.lose_requests:
            self.lose_requests -= 1
            self.lost.append(lambda: self._unary(members, address, method, request, *timeouts))
            self.has_lost.set()
            raise broken
        reply = await self._unary(members, address, method, request, *timeouts)
        if method is TXN and self.lose_answers:
            self.lose_answers -= 1
            self.has_lost.set()
            raise broken
        return reply


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network(Members.unary)

    async def unary(*arguments: Any) -> Any:
        return await network(*arguments)

    monkeypatch.setattr(Members, "unary", unary)
    return network
