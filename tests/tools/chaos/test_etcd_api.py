"""The scenario `etcd-api` finds each broken promise of etcd's API."""

from __future__ import annotations

import asyncio
import itertools
import time

import grpc
import grpc.aio
import pytest

from chaos.history import Recorder
from chaos.live.etcd.calls import Calls
from chaos.live.etcd.load import EtcdLoad
from chaos.live.etcd.locks import LockWorkers
from chaos.live.etcd.watches import Change, Received
from chaos.live.report import checks
from chaos.live.verdict import check_keys, judge, refused_but_stored
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.supervisor import free_ports
from tests.support.waiting import until_async
from tests.tools.chaos.good_runs import good_run

A, B, C = CHANGES = [Change(2, b"a", b"1"), Change(2, b"b", b"1"), Change(5, b"a", b"2")]


@pytest.mark.parametrize(
    ("messages", "wrong"),
    [
        ([1, [A, B], 2, 4, [C], 9], {}),
        ([[A, B, C]], {}),
        ([[A, B]], {"missed": 1}),
        ([[A, B], [C], [C]], {"repeated": 1}),
        ([[C], [A, B]], {"misplaced": 1}),
        ([[A, B], [C._replace(value=b"3")]], {"missed": 1, "misplaced": 1}),
        ([[A], [B, C]], {"split": 1}),
        ([[A, B], 5, [C]], {"overtaking": 1}),
        ([[A, B, C], 4], {"backward": 1}),
    ],
)
def test_a_wrong_watch_makes_the_run_invalid(
    messages: list[list[Change] | int], wrong: dict[str, int]
) -> None:
    run = good_run()
    run.etcd_watches, run.etcd_changes = [Received("at n1", messages)], CHANGES
    verdict = judge(run)
    assert verdict.etcd.wrong == {"at n1": wrong}
    assert verdict.valid is (False if wrong else None)
    assert "etcd's clients had no handovers of the lock" in verdict.reasons
    assert [fact.good for fact in checks(run, verdict) if "etcd's watches" in fact.text] == [not wrong]


@pytest.mark.parametrize(
    ("code", "text", "is_definite"),
    [
        ("UNAVAILABLE", "etcdserver: no leader", True),
        ("RESOURCE_EXHAUSTED", "etcdserver: too many requests", True),
        ("UNAVAILABLE", "etcdserver: request timed out", False),
        ("UNAVAILABLE", "etcdserver: leader changed", False),
    ],
)
async def test_only_a_definite_error_forbids_that_a_write_is_stored(
    monkeypatch: pytest.MonkeyPatch, code: str, text: str, is_definite: bool
) -> None:
    async def refuse(*_: object) -> None:
        raise grpc.aio.AioRpcError(grpc.StatusCode[code], grpc.aio.Metadata(), grpc.aio.Metadata(), text)

    monkeypatch.setattr(Calls, "call", refuse)
    recorder = Recorder()
    [port] = free_ports(1)
    load = EtcdLoad(recorder, time.monotonic_ns, {"n1": f"127.0.0.1:{port}"}, seed=1, rate=1)
    load.add("n1", f"127.0.0.1:{port}")
    load.burst("n1", 20)
    await load.stop()
    await load.close()
    assert refused_but_stored(recorder.operations, range(1, 21)) == (20 if is_definite else 0)
    # A refused transaction must not count as a false compare.
    assert check_keys(recorder.operations, "register", 60) == (0, 0)


class GrantingToAll:
    """Stands for a node that grants the lock to everybody at once."""

    def __init__(self) -> None:
        self._revisions = itertools.count(2)

    async def call(self, _method, _request, answer, *_):
        return answer()

    async def get(self, key: bytes) -> pb.KeyValue:
        return pb.KeyValue(key=key, create_revision=next(self._revisions))

    async def txn(self, _request: pb.TxnRequest) -> pb.TxnResponse:
        return pb.TxnResponse(succeeded=True)


@pytest.mark.parametrize(("holders", "violations"), [(1, 0), (2, 1)])
async def test_two_holders_of_the_lock_are_found(holders: int, violations: int) -> None:
    recorder, node = Recorder(), GrantingToAll()
    workers = LockWorkers(recorder, time.monotonic_ns)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(workers.work(node)) for _ in range(holders)]
        await until_async(lambda: len(recorder.operations) >= 6)
        for task in tasks:
            task.cancel()
    assert check_keys(recorder.operations, "lock", 60) == (violations, 0)
