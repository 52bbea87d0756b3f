from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import grpc
import msgspec
import pytest

import raftstate
from raftstate.client.batching import reads
from raftstate.client.connection.errors import StatusCode
from raftstate.client.connection.grpc_failures import failure_of
from raftstate.client.connection.methods import GET
from raftstate.errors import (
    DataLossError,
    DeadlineError,
    InvalidArgumentError,
    NoLeaderError,
    OutOfRangeError,
    RaftstateError,
    ResourceExhaustedError,
)
from raftstate.pb.v1 import common_pb2
from tests.client.fake_cluster import FakeCluster


def node_error(code: int, message: str = "told") -> common_pb2.Error:
    return common_pb2.Error(
        code=code, outcome=common_pb2.OUTCOME_NOT_APPLIED, message=message, term=7, leader_address="n9:9"
    )


def test_a_message_that_could_not_be_sent_does_not_count_as_an_answer() -> None:
    # A call ends with this error if its connection breaks while it sends.
    none = grpc.aio.Metadata()
    broken = grpc.aio.AioRpcError(grpc.StatusCode.INTERNAL, none, none, details="Internal error from Core")
    assert failure_of("h:1", broken).status is StatusCode.UNAVAILABLE
    refused = grpc.aio.AioRpcError(grpc.StatusCode.INTERNAL, none, none, details="told")
    assert failure_of("h:1", refused).status is StatusCode.INTERNAL


@pytest.mark.gate
async def test_get_returns_the_pair_or_none(store: raftstate.AsyncClient) -> None:
    await store.put("k", b"v")
    assert await store.get(b"k") == raftstate.KeyValue(b"k", b"v", 2, 2, 1, 0)
    assert await store.get("absent") is None


async def test_results_have_the_age_of_the_state_which_does_not_count_in_comparisons(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    await store.put("k", b"v")
    pair, page = await store.get("k"), await store.range()
    assert pair is not None
    assert (pair.staleness_ms, page.staleness_ms) == (None, None)
    for node in cluster.nodes:
        node.staleness_bound_us = 38_100
    young, young_page = await store.get("k", consistency="bounded"), await store.range()
    assert young is not None
    assert (young.staleness_ms, young_page.staleness_ms) == (38.1, 38.1)
    assert (young, young_page) == (pair, page)
    assert len({young, pair}) == len({young_page, page}) == 1
    await store.put("k", b"v")
    assert await store.get("k") != young


async def test_a_result_s_node_is_not_among_the_data_that_serializers_see(
    store: raftstate.AsyncClient,
) -> None:
    await store.put("k", b"v")
    for result in (await store.get("k"), await store.range()):
        assert result.node_id in (1, 2, 3)
        assert "node_id" not in msgspec.structs.asdict(result)
        assert not hasattr(result, "__dict__")  # FastAPI would send that in place of the fields
        with pytest.raises(AttributeError):
            result.node_id = 4


@pytest.mark.parametrize("now", [0.0, 4e9])
@pytest.mark.usefixtures("cluster")  # a real node in this process would get the wrong clock, too
async def test_calls_work_while_a_test_holds_the_system_clock_still(
    store: raftstate.AsyncClient, now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: now)
    await store.put("k", b"v")
    assert await store.get("k") == raftstate.KeyValue(b"k", b"v", 2, 2, 1, 0)
    with pytest.raises(DeadlineError):
        await store.get("k", timeout=1e-6)


@pytest.mark.parametrize("prefix", ["k", ""])
async def test_a_range_can_be_read_page_by_page(store: raftstate.AsyncClient, prefix: str) -> None:
    await store.put_many([(f"k{number}", b"v") for number in range(5)])
    found: list[bytes] = []
    sizes: list[int] = []
    start: bytes | None = None
    while True:
        page = await store.range(start, prefix=prefix, limit=2)
        found += [pair.key for pair in page]
        sizes.append(len(page))
        start = page.next_start
        if start is None:
            break
    assert found == [b"k0", b"k1", b"k2", b"k3", b"k4"]
    assert sizes == [2, 2, 1]


async def test_range_takes_ends_prefix_limit_and_count(store: raftstate.AsyncClient) -> None:
    await store.put_many([(key, b"") for key in ("a", "b1", "b2", "b\xff", "c")])

    async def keys(*ends: str, **options: str) -> list[bytes]:
        return [kv.key for kv in await store.range(*ends, **options)]  # type: ignore[arg-type]

    every = [b"a", b"b1", b"b2", "b\xff".encode(), b"c"]
    assert await keys() == await keys(prefix="") == every
    assert await keys(start="b2") == every[2:]
    assert await keys("a", "b2") == every[:2]
    assert await keys(end="b2") == every[:2]
    assert await keys(prefix="b") == every[1:4]
    limited = await store.range(limit=2)
    assert (len(limited), limited.more, limited.count, limited.revision) == (2, True, 5, 6)
    untracked = await store.range(limit=2, skip_count=True)
    assert (untracked.kvs, untracked.more, untracked.count) == (limited.kvs, True, 0)
    counted = await store.range(count_only=True)
    assert (list(counted), counted.count) == ([], 5)


@pytest.mark.parametrize(
    ("prefix", "inside", "outside"),
    [(b"a\xff", b"a\xff\xff", b"b"), (b"\xff\xff", b"\xff\xff\x00", b"\xff"), (b"a", b"a\xff\xff", b"b")],
)
async def test_a_prefix_ends_where_its_successor_begins(
    store: raftstate.AsyncClient, prefix: bytes, inside: bytes, outside: bytes
) -> None:
    await store.put_many([(prefix, b""), (inside, b""), (outside, b"")])
    assert [kv.key for kv in await store.range(prefix=prefix)] == [prefix, inside]


async def test_a_caller_chooses_what_happens_if_a_node_is_not_fresh_enough(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    asked: list[int] = []
    needed = 3

    def ask(node: int) -> Callable[[int, int], None]:
        def answer(_consistency: int, _index: int) -> None:
            asked.append(node)
            if len(asked) < needed:
                raise NoLeaderError("up to 9,000 ms old", field="max_staleness_ms")

        return answer

    await store.put("k", b"v")
    for node in cluster.nodes:
        node.on_read = ask(node.number)
    with pytest.raises(DeadlineError, match="up to 9,000 ms old") as caught:
        await store.get("k", consistency="bounded", if_stale="fail")
    assert (len(asked), caught.value.field) == (1, "max_lag_ms")
    asked.clear()
    assert len(await store.range(consistency="bounded", if_stale="wait")) == 1
    assert (len(asked), len(set(asked))) == (3, 1)
    asked.clear()
    assert await store.get("k", consistency="bounded") is not None
    assert asked[0] != asked[1]
    needed = 1_000
    # The deadline may cut the last attempt short.
    with pytest.raises(
        DeadlineError, match=r"not answered within 0\.1 s.* (up to 9,000 ms old|no answer within)"
    ):
        await store.get("k", consistency="bounded", if_stale="wait", timeout=0.1)
    with pytest.raises(InvalidArgumentError, match="'forward', 'wait' or 'fail', got 'no'"):
        await store.get("k", if_stale="no")  # type: ignore[arg-type]


@pytest.mark.usefixtures("busy")
async def test_linearizable_reads_go_to_the_leader_and_others_stay_with_one_node(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    cluster.leader = 1
    for _ in range(3):
        await store.get("k")
    assert cluster.reads == [1, 1, 1]
    cluster.reads.clear()
    for _ in range(3):
        await store.get("k", consistency="bounded")
        await store.range(consistency="local")
    assert len(set(cluster.reads)) == 1


@pytest.mark.parametrize(
    "fault",
    [
        (grpc.StatusCode.UNAVAILABLE, None),
        (grpc.StatusCode.CANCELLED, None),
        (grpc.StatusCode.UNAVAILABLE, node_error(common_pb2.ERROR_CODE_NO_LEADER)),
    ],
)
@pytest.mark.parametrize("consistency", ["linearizable", "local"])
@pytest.mark.usefixtures("busy")
async def test_a_read_is_repeated_when_a_node_can_t_answer_now(
    cluster: FakeCluster,
    store: raftstate.AsyncClient,
    fault: tuple[grpc.StatusCode, common_pb2.Error | None],
    consistency: raftstate.Consistency,
) -> None:
    await store.put("k", b"v")
    cluster.read_faults.extend([fault] * 3)
    assert (await store.get("k", consistency=consistency)) == raftstate.KeyValue(b"k", b"v", 2, 2, 1, 0)
    assert len(cluster.reads) == 4
    assert (len(set(cluster.reads)) > 1) is (consistency == "local")


@pytest.mark.parametrize(
    ("status", "code", "error"),
    [
        (grpc.StatusCode.OUT_OF_RANGE, common_pb2.ERROR_CODE_OUT_OF_RANGE, OutOfRangeError),
        (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED,
            ResourceExhaustedError,
        ),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, None, ResourceExhaustedError),
        (grpc.StatusCode.INTERNAL, None, RaftstateError),
    ],
)
async def test_an_error_that_no_other_node_would_avoid_is_raised_at_once(
    cluster: FakeCluster,
    store: raftstate.AsyncClient,
    status: grpc.StatusCode,
    code: int | None,
    error: type[RaftstateError],
) -> None:
    cluster.read_faults.append((status, None if code is None else node_error(code)))
    with pytest.raises(RaftstateError) as caught:
        await store.get("k")
    assert type(caught.value) is error
    assert len(cluster.reads) == 1
    if code is not None:
        name = common_pb2.ErrorCode.Name(code).removeprefix("ERROR_CODE_")
        assert caught.value.message == "told"
        assert caught.value.detail == {"code": name, "term": 7, "leader_address": "n9:9"}


@pytest.mark.case(56)
@pytest.mark.parametrize("consistency", ["linearizable", "local"])
async def test_a_read_that_meets_a_damaged_copy_is_repeated(
    cluster: FakeCluster, store: raftstate.AsyncClient, consistency: raftstate.Consistency
) -> None:
    await store.put("k", b"v")
    damaged = (grpc.StatusCode.DATA_LOSS, node_error(common_pb2.ERROR_CODE_DATA_LOSS))
    cluster.read_faults.extend([damaged] * 3)
    assert (await store.get("k", consistency=consistency)) == raftstate.KeyValue(b"k", b"v", 2, 2, 1, 0)
    assert len(cluster.reads) == 4


@pytest.mark.gate
async def test_a_read_whose_copies_are_all_damaged_says_so_within_a_few_attempts(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    damaged = (grpc.StatusCode.DATA_LOSS, node_error(common_pb2.ERROR_CODE_DATA_LOSS))
    cluster.read_faults.extend([damaged] * 10_000)
    with pytest.raises(DataLossError, match="told"):
        await store.get("k")
    assert len(cluster.reads) == 9


@pytest.mark.gate
async def test_a_read_that_no_node_answers_in_time_says_what_was_tried() -> None:
    # Long enough for the address to be tried, also on a busy machine. The reason in the message depends on
    # the system.
    async with raftstate.connect_async("127.0.0.1:1", timeout=3) as store:
        with pytest.raises(NoLeaderError, match=r"nothing was (sent|read); tried 127.0.0.1:1 \(.+\)"):
            await store.get("k")
        with pytest.raises(NoLeaderError, match=r"nothing was (sent|read); tried 127.0.0.1:1 \(.+\)"):
            await store.get("k", consistency="local")


async def test_a_node_that_stays_silent_is_a_deadline_error(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    await store.get("k")  # finds the leader, so that all of the time below is for its answer
    cluster.read_faults.extend([(grpc.StatusCode.DEADLINE_EXCEEDED, None)] * 10_000)
    with pytest.raises(DeadlineError, match=r"was not answered within 0\.5 s"):
        await store.get("k", timeout=0.5)


async def test_a_read_with_a_closed_client_is_an_error(node):
    store = node.connect()
    await store.close()
    with pytest.raises(raftstate.ClosedError):
        await store.get("k")


@pytest.mark.gate
async def test_the_number_of_reads_under_way_is_limited(store, monkeypatch):
    await store.put_many((f"k{number}", b"%d" % number) for number in range(1_000))
    transport = store._connected().transport
    unary = transport.unary
    under_way = most = 0

    async def count(address, method, request, timeout_s, silent_s=None):
        nonlocal under_way, most
        under_way += method is GET
        most = max(most, under_way)
        try:
            return await unary(address, method, request, timeout_s, silent_s)
        finally:
            under_way -= method is GET

    monkeypatch.setattr(transport, "unary", count)
    pairs = await asyncio.gather(*(store.get(f"k{number}") for number in range(1_000)))
    assert [pair and pair.value for pair in pairs] == [b"%d" % number for number in range(1_000)]
    assert most == reads.READS_MAX


async def test_the_wait_for_a_turn_does_not_count_while_other_reads_are_answered(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"v")
    connections, loop = store._connected(), asyncio.get_running_loop()
    monkeypatch.setattr(connections.reads, "_turns", asyncio.Semaphore(1))
    asked: asyncio.Queue[asyncio.Event] = asyncio.Queue()
    unary, now_s, later_s = connections.transport.unary, loop.time, 0.0

    async def answer_later(address: str, method: object, *arguments: Any) -> Any:
        if method is GET:
            answer = asyncio.Event()
            asked.put_nowait(answer)
            await answer.wait()
        return await unary(address, method, *arguments)

    monkeypatch.setattr(connections.transport, "unary", answer_later)
    monkeypatch.setattr(loop, "time", lambda: now_s() + later_s)
    gets = asyncio.gather(*(store.get("k") for _ in range(4)))
    for _ in range(4):
        answer = await asked.get()
        later_s += 0.8 * store.timeout_s
        await asyncio.sleep(0.001)  # so that timers see the new time
        answer.set()
    assert all(await gets)


@pytest.mark.gate
async def test_a_read_whose_turn_does_not_come_in_time_says_so(store, monkeypatch):
    await store.put("k", b"v")
    transport = store._connected().transport
    answer = asyncio.Event()
    unary = transport.unary

    async def wait(address, method, request, timeout_s, silent_s):
        async with asyncio.timeout(timeout_s):
            await answer.wait()
        return await unary(address, method, request, timeout_s, silent_s)

    monkeypatch.setattr(transport, "unary", wait)
    first = [asyncio.create_task(store.get("k", timeout=60)) for _ in range(reads.READS_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(DeadlineError, match=r"not sent within 0.01 s: this client has 257 reads under way"):
        await store.get("k", timeout=0.01)
    answer.set()
    assert all(await asyncio.gather(*first))
    assert await store.get("k") is not None
