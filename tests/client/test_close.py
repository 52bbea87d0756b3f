"""How a client closes: normally, cancelled meanwhile, or with a transport that no longer responds."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import raftstate
from raftstate import _connect
from raftstate.client.connection.channels import Channels
from raftstate.client.connection.connections import Connections
from raftstate.client.connection.transport import Method
from raftstate.errors import ClosedError, FailedPreconditionError, IndefiniteError, RaftstateError
from tests.client.fake_cluster import hold
from tests.client.real_node import RealNode


class FailingTransport(Channels):
    """A transport whose node can go away for good. After that, each use of it raises `error`.

    `closing` is set when a close has begun. The close waits for `may_close`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.error: RaftstateError | None = None
        self.closing = asyncio.Event()
        self.may_close = asyncio.Event()
        self.may_close.set()
        self.closed = False
        self.streams: list[Any] = []

    async def unary(
        self,
        address: str,
        method: Method[Any, Any],
        request: Any,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Any:
        self._check()
        return await super().unary(address, method, request, timeout_s, silent_s)

    def stream(self, address: str, method: Method[Any, Any]) -> Any:
        self._check()
        self.streams.append(super().stream(address, method))
        return self.streams[-1]

    def halt(self, error: RaftstateError) -> None:
        self.error = error
        for stream in self.streams:
            stream.cancel()

    async def close(self) -> None:
        self.closing.set()
        await self.may_close.wait()
        await super().close()
        self.closed = True

    def _check(self) -> None:
        if self.error is not None:
            raise self.error


@pytest.fixture
def transport(monkeypatch: pytest.MonkeyPatch) -> FailingTransport:
    transport = FailingTransport()
    monkeypatch.setattr(_connect, "to_nodes", lambda _certificates, _token: transport)
    return transport


def links_of(store: raftstate.AsyncClient) -> Connections:
    return store._connected()


def running() -> list[str]:
    """The names of the tasks of clients that still run."""
    names = {task.get_name() for task in asyncio.all_tasks()} - {"raftstate-access"}  # that is the node's
    return [name for name in names if name.startswith("raftstate-")]


# ---- closing


async def test_a_cancelled_close_continues_and_the_next_close_waits_for_it(node, transport):
    store = node.connect()
    await store.put("k", b"1")
    transport.may_close.clear()
    closing = asyncio.create_task(store.close())
    await transport.closing.wait()
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    again = [asyncio.create_task(store.close()) for _ in range(2)]
    await asyncio.sleep(0)
    assert not any(task.done() for task in again)
    transport.may_close.set()
    await asyncio.gather(*again)
    await store.close()
    assert transport.closed
    assert running() == []
    assert node.machine.session_count == 0


async def test_a_close_that_is_cancelled_at_once_still_closes_the_client(node, transport):
    store = node.connect()
    await store.put("k", b"1")
    closing = asyncio.create_task(store.close())
    await asyncio.sleep(0)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    await store.close()
    assert transport.closed


async def test_a_close_leaves_nothing_open_after_every_task_was_cancelled(node, transport):
    store = node.connect()
    await store.put("k", b"1")
    arrived = asyncio.Event()
    node.faults.append(hold(arrived, asyncio.Event()))
    before = asyncio.all_tasks()
    writing = asyncio.create_task(store.put("k", b"2"))
    await arrived.wait()
    closing = asyncio.create_task(store.close())
    await asyncio.sleep(0)
    for task in asyncio.all_tasks() - before:
        task.cancel()
    await asyncio.wait([writing, closing])
    await store.close()
    assert transport.closed


async def test_a_client_whose_node_is_gone_can_be_closed(node, transport):
    store = node.connect()
    await store.put("k", b"1")
    transport.error = ClosedError("the node has halted")
    await store.close()
    await store.close()
    assert transport.closed
    assert running() == []


async def test_if_one_part_fails_to_close_the_others_are_still_closed(node, transport, monkeypatch):
    store = node.connect()
    await store.put("k", b"1")

    async def fail() -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(links_of(store).watcher, "close", fail)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            await store.close()
    assert transport.closed
    assert node.machine.session_count == 0


# ---- a transport that no longer works


@pytest.fixture(autouse=True)
def _no_linger_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the linger could end within a test, and the client would send a third batch."""
    monkeypatch.setattr("raftstate.client.batching.ledger.LINGER_S", 3_600)


async def two_sent_and_one_not(
    node: RealNode, store: raftstate.AsyncClient
) -> tuple[list[asyncio.Task[raftstate.PutResult]], asyncio.Task[raftstate.PutResult]]:
    """Begin three writes. The client has sent two of them, and sends the third one only after an answer."""
    node.faults.append(hold(asyncio.Event(), asyncio.Event()))
    ledger = links_of(store).pipeline._ledger
    sent = []
    for count in (1, 2):
        sent.append(asyncio.create_task(store.put("k", b"2")))
        async with asyncio.timeout(10):
            while ledger.batches_in_flight < count:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0)
    unsent = asyncio.create_task(store.put("k", b"3"))
    await asyncio.sleep(0)
    return sent, unsent


@pytest.mark.parametrize("error", [ClosedError("the node has halted"), FailedPreconditionError("of a fork")])
async def test_when_the_node_is_gone_for_good_all_calls_end_at_once(node, transport, error):
    store = raftstate.connect_async(node.url, timeout=1_000)
    await store.put("k", b"1")
    sent, unsent = await two_sent_and_one_not(node, store)
    transport.halt(error)
    outcomes = await asyncio.gather(*sent, unsent, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [IndefiniteError, IndefiniteError, type(error)]
    assert error.message in str(outcomes[0])
    for call in (store.get("k"), store.get("k", consistency="local"), store.put("k", b"4"), store.leases()):
        with pytest.raises(type(error), match=error.message):
            await call
    await store.close()


async def test_writes_end_when_the_task_of_their_pipeline_is_cancelled_from_outside(node, store):
    await store.put("k", b"1")
    sent, unsent = await two_sent_and_one_not(node, store)
    task = links_of(store).pipeline._task
    assert task is not None
    task.cancel()
    outcomes = await asyncio.gather(*sent, unsent, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [IndefiniteError, IndefiniteError, ClosedError]
    await store.put("k", b"4")
    assert node.executed[-1] == (b"k", b"4")
