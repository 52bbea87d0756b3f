"""The pipeline with real streams: batches, and finding the leader."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any

import grpc
import pytest

import raftstate
from raftstate.client.batching import pipeline
from raftstate.client.connection import silence
from raftstate.client.connection.channels import Channels
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.leader import LeaderTracker
from raftstate.errors import IndefiniteError, InvariantError
from raftstate.pb.v1 import cluster_pb2, common_pb2
from tests.client.fake_cluster import FakeCluster, hold, never_answer, refuse

NO_LEADER = common_pb2.ERROR_CODE_NO_LEADER


@pytest.fixture
def quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(silence, "PAUSE_S", 0.02)


@pytest.mark.gate
async def test_writes_of_one_turn_share_batches(node, store):
    results = await asyncio.gather(*(store.put(f"k{number}", b"v") for number in range(1_000)))
    assert [len(serials) for serials in node.serials()] == [512, 488]
    assert [result.revision for result in results] == list(range(2, 1_002))


@pytest.mark.gate
async def test_256_concurrent_writers_share_a_few_batches(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    async def writer(number: int) -> None:
        for _ in range(8):
            await store.put(f"k{number}", b"v")

    await asyncio.gather(*(writer(number) for number in range(256)))
    assert len(cluster.executed) == 256 * 8
    assert len(cluster.batches) <= 24


@pytest.mark.gate
async def test_put_many_returns_results_in_the_order_given(node, store):
    results = await store.put_many((f"k{number:04}", b"v") for number in range(600))
    assert [result.revision for result in results] == list(range(2, 602))
    assert [key for key, _ in node.executed] == [f"k{number:04}".encode() for number in range(600)]


async def test_put_many_prefers_an_unknown_outcome_to_a_definite_error(node, store):
    node.faults.append(refuse(common_pb2.ERROR_CODE_STALE))
    node.faults.append(refuse(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED))
    with pytest.raises(raftstate.IndefiniteError):
        await store.put_many([(f"k{number}", b"v") for number in range(600)])


async def test_a_cancelled_put_many_gives_up_all_of_its_writes(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    arrived, release = asyncio.Event(), asyncio.Event()
    cluster.faults.append(hold(arrived, release))
    many = asyncio.create_task(store.put_many([("a", b"1"), ("b", b"2")]))
    await arrived.wait()
    many.cancel()
    with pytest.raises(asyncio.CancelledError):
        await many
    release.set()
    await store.put("c", b"3")
    assert cluster.batches[-1].floor == 3


@pytest.mark.usefixtures("cluster")  # the calls get only a second to catch up, too little for a busy disk
async def test_calls_do_not_time_out_because_their_event_loop_was_blocked(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    now_s, blocked_s = loop.time, 0.0
    monkeypatch.setattr(loop, "time", lambda: now_s() + blocked_s)
    for revision in (2, 3, 4):
        blocked_s += store.timeout_s + 1
        await store.get("none")  # nothing is written during this block
        calls = [asyncio.create_task(store.put("k", b"1")), asyncio.create_task(store.get("none"))]
        await asyncio.sleep(0)  # both have begun, and nothing is sent
        blocked_s += store.timeout_s + 1
        assert await asyncio.gather(*calls) == [raftstate.PutResult(revision), None]


async def test_previous_pairs_and_numbers_of_deletions_are_returned(store: raftstate.AsyncClient) -> None:
    await store.put_many([("a/1", b"1"), ("a/2", b"2"), ("b", b"3")])
    one = raftstate.KeyValue(b"a/1", b"1", 2, 2, 1)
    two = raftstate.KeyValue(b"a/2", b"2", 3, 3, 1)
    assert await store.put("a/1", b"x", prev_kv=True) == raftstate.PutResult(5, one)
    assert await store.put("c", b"", prev_kv=True) == raftstate.PutResult(6, None)
    assert await store.delete("absent") == raftstate.DeleteResult(6, 0)
    assert await store.delete("a/2", prev_kv=True) == raftstate.DeleteResult(7, 1, (two,))
    assert await store.delete("a/", prefix=True) == raftstate.DeleteResult(8, 1)
    assert await store.delete("b", range_end="d") == raftstate.DeleteResult(9, 2)
    assert not await store.range()


@pytest.mark.usefixtures("busy")
async def test_writes_go_to_the_leader_and_follow_it(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    cluster.leader = 1
    await store.put("k", b"1")
    cluster.move_leader(2)
    # The old leader forwards this write, and its answer shows the new term.
    await store.put("k", b"2")
    await store.put("k", b"3")
    assert cluster.batch_nodes == [1, 1, 2]
    assert len(cluster.executed) == 3


@pytest.mark.usefixtures("busy")
async def test_one_endpoint_is_enough_to_find_a_leader_elsewhere(cluster: FakeCluster) -> None:
    cluster.leader = 2
    async with raftstate.connect_async(cluster.nodes[0].address) as store:
        await store.put("k", b"1")
    assert cluster.batch_nodes == [2]


async def test_if_the_leader_can_t_be_reached_another_node_forwards_the_writes(
    cluster: FakeCluster,
) -> None:
    cluster.leader = 2
    await cluster.nodes[2].stop()
    async with raftstate.connect_async(cluster.url) as store:
        await store.put("k", b"1")
    assert cluster.batch_nodes in ([0], [1])


@pytest.mark.usefixtures("quick_checks")
@pytest.mark.usefixtures("busy")
async def test_a_slow_node_that_forwards_is_kept_if_the_other_would_only_forward_too(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.leader = 2
    await cluster.nodes[2].stop()
    async with raftstate.connect_async(cluster.url) as store:
        await store.put("k", b"1")
        [number] = cluster.batch_nodes
        connections = store._connected()
        assert connections is not None
        tracker, ask, locate, looks = (
            connections.tracker,
            connections.tracker.ask,
            connections.tracker.locate,
            0,
        )
        release = asyncio.Event()

        async def delay_one_node(address: str, timeout_s: float, *_: int) -> cluster_pb2.StatusResponse:
            if address == cluster.nodes[number].address:
                await asyncio.sleep(0.01)
            return await ask(address, timeout_s)

        async def counted(*_: float) -> str | None:
            nonlocal looks
            looks += 1
            if looks == 5:
                release.set()
            return await locate()

        monkeypatch.setattr(tracker, "ask", delay_one_node)
        monkeypatch.setattr(tracker, "locate", counted)
        monkeypatch.setattr(pipeline, "STALL_S", 0.01)
        cluster.faults.append(hold(asyncio.Event(), release))
        await store.put("k", b"2")
    assert cluster.batch_nodes == [number, number]


async def test_a_deposed_leader_that_has_not_noticed_is_not_used(cluster: FakeCluster) -> None:
    channels = Channels()
    tracker = LeaderTracker((cluster.nodes[0].address,), channels, cluster.cluster_id)
    newer = common_pb2.ResponseHeader(cluster_id=cluster.cluster_id, term=cluster.term + 1)
    tracker.observe(cluster.nodes[0].address, newer)
    assert await tracker.locate() is None
    cluster.term += 1
    assert await tracker.locate() == cluster.nodes[0].address
    await channels.close()


async def test_no_write_is_lost_when_the_leader_is_killed(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    arrived = asyncio.Event()
    cluster.faults.append(hold(arrived, asyncio.Event()))
    writes = asyncio.gather(*(store.put(f"k{number}", b"v") for number in range(50)))
    await arrived.wait()
    cluster.move_leader(1)
    await cluster.nodes[0].stop()
    await writes
    assert len(cluster.executed) == 50
    assert cluster.batch_nodes == [0, 1]


@pytest.mark.usefixtures("busy")
async def test_a_silent_leader_is_left_when_another_node_leads(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "STALL_S", 0.05)
    arrived = asyncio.Event()

    async def fall_silent(node: object, batch: object) -> None:
        arrived.set()
        cluster.move_leader(1)
        await never_answer(node, batch)  # type: ignore[arg-type]

    cluster.faults.append(fall_silent)
    await store.put("k", b"1")
    assert cluster.batch_nodes == [0, 1]
    assert cluster.executed == [(b"k", b"1")]


@pytest.mark.usefixtures("busy")
async def test_a_silent_leader_is_not_asked_after_a_read_has_shown_a_later_term(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    monkeypatch.setattr(pipeline, "STALL_S", 0.05)
    tracker = store._connected().tracker
    ask, extension_s = tracker.ask, []

    async def noted(address: str, timeout_s: float, *_: int) -> cluster_pb2.StatusResponse:
        extension_s.append(timeout_s)
        return await ask(address, timeout_s)

    async def fall_silent(node: object, batch: object) -> None:
        cluster.move_leader(1)
        tracker.observe(cluster.nodes[1].address, cluster.header(1))
        await never_answer(node, batch)  # type: ignore[arg-type]

    monkeypatch.setattr(tracker, "ask", noted)
    cluster.faults.append(fall_silent)
    await store.put("k", b"2")
    assert cluster.batch_nodes == [0, 0, 1]
    assert silence.BUSY_S not in extension_s


async def test_an_idle_stream_is_ended_and_the_next_write_opens_another_to_the_same_leader(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    monkeypatch.setattr(pipeline, "IDLE_S", 0.05)
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    streams: list[object] = []
    stream = connections.transport.stream

    def noted(address: str, method: Any) -> Any:
        streams.append(method)
        return stream(address, method)

    monkeypatch.setattr(connections.transport, "stream", noted)
    forgotten: list[str] = []
    monkeypatch.setattr(connections.tracker, "forget", forgotten.append)
    async with asyncio.timeout(20):
        while not streams:
            await asyncio.sleep(0.02)
            await store.put("k", b"2")
            await asyncio.sleep(0.2)
    assert (set(cluster.batch_nodes), forgotten) == ({0}, [])


@pytest.mark.usefixtures("quick_checks")
async def test_a_slow_leader_is_kept(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    check, looked = connections.tracker.is_heard_by_another, asyncio.Semaphore(0)

    async def counted(*arguments: Any) -> bool:
        looked.release()
        return await check(*arguments)

    monkeypatch.setattr(connections.tracker, "is_heard_by_another", counted)
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    arrived, release = asyncio.Event(), asyncio.Event()
    cluster.faults.append(hold(arrived, release))
    write = asyncio.create_task(store.put("k", b"2"))

    async def wait_for_three_checks() -> None:
        for _ in range(3):
            await looked.acquire()

    third_look = asyncio.create_task(wait_for_three_checks())
    done, _ = await asyncio.wait({write, third_look}, return_when=asyncio.FIRST_COMPLETED)
    assert done == {third_look}
    release.set()
    await write
    assert cluster.batch_nodes == [0, 0]


@pytest.mark.usefixtures("quick_checks")
async def test_a_leader_that_is_too_busy_to_answer_in_time_is_kept(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    tracker, ask, looked = connections.tracker, connections.tracker.ask, asyncio.Event()

    async def slowly(address: str, timeout_s: float, *_: int) -> cluster_pb2.StatusResponse:
        if address == cluster.nodes[0].address:
            if timeout_s != silence.BUSY_S:
                raise RpcFailure(address, grpc.StatusCode.DEADLINE_EXCEEDED, "busy", None)
            looked.set()
        return await ask(address, timeout_s)

    monkeypatch.setattr(tracker, "ask", slowly)
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    arrived, release = asyncio.Event(), asyncio.Event()
    cluster.faults.append(hold(arrived, release))
    write = asyncio.create_task(store.put("k", b"2"))
    async with asyncio.timeout(10):
        await looked.wait()
    release.set()
    await write
    assert cluster.batch_nodes == [0, 0]


@pytest.mark.usefixtures("quick_checks")
async def test_a_busy_leader_is_checked_less_and_less_often(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    loop, check, looked_at = asyncio.get_running_loop(), connections.tracker.is_heard_by_another, []
    arrived, release = asyncio.Event(), asyncio.Event()

    async def noted(*arguments: Any) -> bool:
        looked_at.append(loop.time())
        if len(looked_at) == 5:
            release.set()
        return await check(*arguments)

    monkeypatch.setattr(connections.tracker, "is_heard_by_another", noted)
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    cluster.faults.append(hold(arrived, release))
    await store.put("k", b"2")
    pauses = [after - before for before, after in pairwise(looked_at)]
    for pause_s, least_s in zip(pauses, (0.01, 0.02, 0.04, 0.08), strict=False):
        assert pause_s >= least_s


@pytest.mark.usefixtures("quick_checks")
async def test_missed_answers_of_a_leader_no_longer_count_once_it_has_continued(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    tracker, ask = connections.tracker, connections.tracker.ask
    writes: list[asyncio.Task[raftstate.PutResult]] = []
    held = [asyncio.Event(), asyncio.Event()]

    async def slowly(address: str, timeout_s: float, *_: int) -> cluster_pb2.StatusResponse:
        if address != cluster.nodes[0].address:
            return await ask(address, timeout_s)
        if timeout_s == silence.BUSY_S:
            held[len(writes) - 1].set()
            if len(writes) == 2:
                return await ask(address, timeout_s)
            await asyncio.wait(writes)
        raise RpcFailure(address, grpc.StatusCode.DEADLINE_EXCEEDED, "busy", None)

    monkeypatch.setattr(tracker, "ask", slowly)
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    for release in held:
        cluster.faults.append(hold(asyncio.Event(), release))
        writes.append(asyncio.create_task(store.put("k", b"2")))
        await writes[-1]
    assert cluster.batch_nodes == [0, 0, 0]


@pytest.mark.usefixtures("quick_checks")
async def test_a_leader_that_answers_while_the_other_nodes_are_asked_is_kept(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    tracker, ask, locate = connections.tracker, connections.tracker.ask, connections.tracker.locate
    refused, arrived = asyncio.Event(), asyncio.Event()
    releases = [asyncio.Event(), asyncio.Event()]
    writes: list[asyncio.Task[raftstate.PutResult]] = []

    async def busy(address: str, timeout_s: float, *_: int) -> cluster_pb2.StatusResponse:
        if address != cluster.nodes[0].address:
            return await ask(address, timeout_s)
        if timeout_s == silence.BUSY_S:
            refused.set()
        raise RpcFailure(address, grpc.StatusCode.DEADLINE_EXCEEDED, "busy", None)

    async def continue_writes() -> str | None:
        releases[len(writes) - 1].set()
        await asyncio.wait(writes)
        return await locate()

    monkeypatch.setattr(tracker, "ask", busy)
    monkeypatch.setattr(tracker, "locate", continue_writes)
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    cluster.faults += [hold(asyncio.Event(), releases[0]), hold(arrived, releases[1])]
    for _ in releases:
        writes.append(asyncio.create_task(store.put("k", b"2")))
        await writes[-1]
    assert refused.is_set()
    assert cluster.batch_nodes == [0, 0, 0]


@pytest.mark.usefixtures("quick_checks")
@pytest.mark.usefixtures("busy")
async def test_a_silent_leader_is_left_as_soon_as_another_one_is_elected(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    connections = store._connected()
    assert connections is not None
    tracker, ask = connections.tracker, connections.tracker.ask

    async def stay_silent(address: str, timeout_s: float, *_: int) -> cluster_pb2.StatusResponse:
        if address != cluster.nodes[0].address:
            return await ask(address, timeout_s)
        if timeout_s == silence.BUSY_S:  # the other nodes still heard the leader a moment ago
            cluster.move_leader(1)
            await asyncio.Event().wait()
        raise RpcFailure(address, grpc.StatusCode.DEADLINE_EXCEEDED, "silent", None)

    monkeypatch.setattr(tracker, "ask", stay_silent)
    monkeypatch.setattr(pipeline, "STALL_S", 0.01)
    cluster.faults.append(never_answer)
    async with asyncio.timeout(10):
        await store.put("k", b"2")
    assert cluster.batch_nodes == [0, 0, 1]


async def test_a_write_behind_a_late_one_does_not_say_that_there_is_no_leader(
    cluster: FakeCluster, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", b"1")
    searching = asyncio.Event()

    async def search_slowly(_deadline: float) -> None:
        searching.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(store._connected().tracker, "locate", search_slowly)
    monkeypatch.setattr(pipeline, "STALL_S", 60)
    cluster.faults.append(refuse(common_pb2.ERROR_CODE_UNSPECIFIED, common_pb2.OUTCOME_UNKNOWN))
    late = asyncio.create_task(store.put("k", b"2", timeout=60))
    await searching.wait()
    with pytest.raises(raftstate.DeadlineError, match=r"not sent.*write less at once"):
        await store.put("k", b"3", timeout=0.001)
    late.cancel()


async def test_a_bug_in_the_pipeline_is_reported_at_once(node, store, monkeypatch):
    heard: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: heard.append(context["message"]))
    with monkeypatch.context() as broken:
        broken.setattr(pipeline, "backoff_s", None)
        broken.setattr(pipeline, "WRITE", None)
        with pytest.raises(InvariantError, match="this is a bug"):
            await store.put("k", b"1")
    await store.put("k", b"2")
    assert heard == ["raftstate: the pipeline failed; this is a bug"]
    assert node.executed == [(b"k", b"2")]


async def test_a_client_can_write_again_after_its_task_was_cancelled_from_outside(node, store):
    arrived = asyncio.Event()
    node.faults.append(hold(arrived, asyncio.Event()))
    write = asyncio.create_task(store.put("k", b"1"))
    await arrived.wait()
    [task] = [each for each in asyncio.all_tasks() if each.get_name() == "raftstate-pipeline"]
    task.cancel()
    with pytest.raises(IndefiniteError, match="cancelled from outside"):
        await write
    store._connected().pipeline._expire()  # the timer does this at the write's deadline
    await store.put("k", b"2")
    assert node.executed == [(b"k", b"2")]
