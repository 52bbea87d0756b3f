"""What a node and `doctor` tell about transactions whose compares fail."""

from __future__ import annotations

import asyncio

import pytest

from raftstate import Get, NodeStatus, Put, where
from raftstate.admin.doctor.contention import judge
from raftstate.admin.doctor.finding import Verdict
from raftstate.server.machine.contention import KEYS_MAX, Contention
from raftstate.server.node import local_service
from tests.support.waiting import until_async


def counts(status: NodeStatus) -> tuple[int, int, bytes, int]:
    return status.recent_txns, status.recent_failed_txns, status.contended_key, status.contended_key_failures


async def test_a_node_counts_each_transaction_once_and_names_the_key_that_has_failed(
    node, store, monkeypatch
):
    await store.put("hot", b"1")
    holds, fails = where("cold").missing(), where("hot").missing()
    await asyncio.gather(
        store.txn().when(holds).then(Put("k", b"")).commit(),
        store.txn().when(where("absent").value == b"").commit(),
        store.txn().when(holds, fails).then(Put("k", b"")).commit(),
        store.txn().when(holds, fails).otherwise(Get("hot")).commit(),  # it leaves the fast path
        store.txn().when(where(prefix="hot").missing()).commit(),
    )
    [status] = await store.status()
    assert counts(status) == (5, 4, b"hot", 3)
    contention = node.machine.contention
    monkeypatch.setattr(local_service, "CONTENTION_PERIOD_NS", 0)
    await until_async(lambda: not contention.hottest()[1])
    [status] = await store.status()
    assert (counts(status), contention.txns, contention.failed) == ((0, 0, b"", 0), 5, 4)


def test_a_hot_key_is_found_among_any_number_of_others_in_bounded_memory():
    contention = Contention()
    for number in range(2_000):
        contention.add(3, [b"%d" % number, b"hot"] if number >= 500 else [b"%d" % number])
        assert len(contention.periods[1].by_key) <= 2 * KEYS_MAX
    assert contention.hottest() == (b"hot", 1_500)


@pytest.mark.parametrize(
    ("txns", "failed", "key", "verdict", "said"),
    [
        (99, 99, b"k", Verdict.OK, "99 of 99 recent transactions have failed"),
        (1_000, 500, b"k", Verdict.OK, "500 of 1,000 recent transactions have failed"),
        (1_000, 750, b"usage/acme", Verdict.NOTE, "7 of them on the key 'usage/acme'"),
        (1_000, 950, b"a\x1b[2J\n", Verdict.WARNING, r"on the key 'a\x1b[2J\n'"),
        (1_000, 950, b"\xff" * 300, Verdict.WARNING, r"\xff'..."),
        (1_000, 950, b"", Verdict.WARNING, "ask as a user who may read it"),
    ],
)
def test_doctor_names_the_key_if_most_transactions_fail(txns, failed, key, verdict, said):
    status = NodeStatus(
        endpoint="n1",
        recent_txns=txns,
        recent_failed_txns=failed,
        contended_key=key,
        contended_key_failures=7,
    )
    finding = judge([NodeStatus(endpoint="n2"), status])
    assert (finding.verdict, finding.found.endswith(said)) == (verdict, True)
    assert ("store.counter" in finding.advice) == (verdict is not Verdict.OK)
