"""Watches over a real channel: their messages, their refusals, and how a stream ends."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from raftstate.errors import (
    ClosedError,
    DataLossError,
    NoLeaderError,
    OutOfRangeError,
    ResourceExhaustedError,
)
from raftstate.pb.v1 import common_pb2, kv_pb2, watch_pb2, watch_pb2_grpc
from raftstate.server.machine.types import KeyValue
from raftstate.server.node.environment import Timing
from raftstate.server.node.service import WatchEnd, WatchEvent, WatchNews, WatchSpec
from raftstate.server.rpc.methods import StreamMethod, methods_of, serve
from raftstate.server.rpc.refusals import RefusedError
from tests.server.rpc.answers import header, pair
from tests.server.rpc.conftest import Served
from tests.server.rpc.errors import error_of, refusal
from tests.server.rpc.etcd.doors import running
from tests.server.rpc.fake_node import FakeNode
from tests.server.rpc.fake_watches import FakeWatches

Stream = grpc.aio.StreamStreamCall[watch_pb2.WatchRequest, watch_pb2.WatchResponse]
INVALID = common_pb2.ERROR_CODE_INVALID
PUT, DELETE = watch_pb2.Event.KIND_PUT, watch_pb2.Event.KIND_DELETE
LONG = b"k" * 2049


def create(watch_id: int, key: bytes = b"a", range_end: bytes = b"", **fields: int) -> watch_pb2.WatchRequest:
    made = watch_pb2.WatchCreate(watch_id=watch_id, key=key, range_end=range_end, **fields)  # type: ignore[arg-type]
    return watch_pb2.WatchRequest(create=made)


def cancel(watch_id: int) -> watch_pb2.WatchRequest:
    return watch_pb2.WatchRequest(cancel=watch_pb2.WatchCancel(watch_id=watch_id))


PROGRESS = watch_pb2.WatchRequest(progress=watch_pb2.WatchProgress())


async def read(stream: Stream) -> watch_pb2.WatchResponse:
    async with asyncio.timeout(10):
        response = await stream.read()
    assert isinstance(response, watch_pb2.WatchResponse), "the stream ended"
    return response


async def assert_ends_normally(stream: Stream) -> None:
    async with asyncio.timeout(10):
        assert await stream.read() is grpc.aio.EOF
        assert await stream.code() is grpc.StatusCode.OK


async def put(served: Served, key: bytes, value: bytes) -> None:
    await served.kv.Put(kv_pb2.PutRequest(key=key, value=value))


async def open_watch(served: Served, request: watch_pb2.WatchRequest) -> tuple[Stream, FakeWatches]:
    """Open a stream with one watch, and wait until the watch is created. Return the stream and the node's
    side of it."""
    stream = served.watch.Watch()
    await stream.write(request)
    created = await read(stream)
    assert [each.watch_id for each in created.created] == [request.create.watch_id]
    return stream, served.node.streams[-1]


def raw_stream(served: Served) -> grpc.aio.StreamStreamCall[bytes, watch_pb2.WatchResponse]:
    return served.channel.stream_stream(
        "/raftstate.v1.Watch/Watch", response_deserializer=watch_pb2.WatchResponse.FromString
    )()


async def test_a_new_watch_gets_puts_and_deletes(served: Served) -> None:
    stream = served.watch.Watch()
    await put(served, b"a", b"0")
    await stream.write(create(7, prev_kv=True))
    assert await read(stream) == watch_pb2.WatchResponse(
        hears_leader=True,
        header=header(revision=2, applied_index=1),
        created=[watch_pb2.WatchCreated(watch_id=7, start_revision=3)],
    )
    await put(served, b"a", b"1")
    event = watch_pb2.Event(kind=PUT, kv=pair(b"a", b"1", 2, 3, 2), prev_kv=pair(b"a", b"0", 2, 2, 1))
    assert await read(stream) == watch_pb2.WatchResponse(
        hears_leader=True,
        header=header(revision=3, applied_index=2),
        events=[watch_pb2.WatchEvents(watch_ids=[7], events=[event])],
    )
    await served.kv.Delete(kv_pb2.DeleteRequest(key=b"a"))
    deleted = common_pb2.KeyValue(key=b"a", mod_revision=4)
    event = watch_pb2.Event(kind=DELETE, kv=deleted, prev_kv=pair(b"a", b"1", 2, 3, 2))
    response = await read(stream)
    assert response.events == [watch_pb2.WatchEvents(watch_ids=[7], events=[event])]


async def test_a_watch_from_a_past_revision_gets_the_changes_since_then(served: Served) -> None:
    for value in (b"1", b"2", b"3"):
        await put(served, b"a", value)
    stream = served.watch.Watch()
    await stream.write(create(1, b"a", b"b", start_revision=3))
    response = await read(stream)
    assert response.created == [watch_pb2.WatchCreated(watch_id=1, start_revision=3)]
    assert [event.kv.value for event in response.events[0].events] == [b"2", b"3"]
    assert not any(event.HasField("prev_kv") for event in response.events[0].events)


@pytest.mark.parametrize(
    ("request_", "spec"),
    [
        (create(0), WatchSpec(0, b"a", b"a\x00", 0)),
        (
            create((1 << 64) - 1, b"a", b"\x00", start_revision=9, prev_kv=True),
            WatchSpec((1 << 64) - 1, b"a", None, 9, prev_kv=True),
        ),
        (
            create(3, b"a", b"b", progress_notify=True, no_put=True),
            WatchSpec(3, b"a", b"b", 0, progress_notify=True, no_put=True),
        ),
        (
            create(3, b"k" * 2048 + b"\x00", b"z", no_delete=True),
            WatchSpec(3, b"k" * 2048 + b"\x00", b"z", 0, no_delete=True),
        ),
    ],
    ids=["one key", "all keys", "no puts", "no deletes"],
)
async def test_all_options_of_a_watch_reach_the_node(
    served: Served, request_: watch_pb2.WatchRequest, spec: WatchSpec
) -> None:
    _, watches = await open_watch(served, request_)
    assert watches.specs == {spec.watch_id: spec}
    assert watches.timeouts_s == [5.0]


async def test_requests_are_handled_in_order_and_an_id_is_free_again_after_its_watch(
    served: Served,
) -> None:
    stream = served.watch.Watch()
    for request in (create(1), create(2), cancel(1), PROGRESS):
        await stream.write(request)
    told: list[str] = []
    while "progress 2" not in told or "end 1" not in told:
        response = await read(stream)
        told += [f"create {each.watch_id}" for each in response.created]
        told += [f"end {each.watch_id}" for each in response.canceled]
        told += [f"progress {watch_id}" for watch_id in response.progress]
    assert told[:2] == ["create 1", "create 2"]
    assert sorted(told[2:]) == ["end 1", "progress 2"]
    await stream.write(create(1, b"z"))
    assert (await read(stream)).created[0].watch_id == 1
    assert served.node.streams[0].specs == {
        1: WatchSpec(1, b"z", b"z\x00", 0),
        2: WatchSpec(2, b"a", b"a\x00", 0),
    }


async def test_a_cancel_is_confirmed_without_an_error_and_that_of_an_unknown_watch_is_ignored(
    served: Served,
) -> None:
    stream, _ = await open_watch(served, create(1))
    await stream.write(cancel(99))
    await stream.write(cancel(1))
    response = await read(stream)
    assert response.canceled == [watch_pb2.WatchCanceled(watch_id=1)]
    assert not response.canceled[0].HasField("error")


async def test_all_fields_of_news_are_sent(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    one = WatchEvent(False, KeyValue(b"a", b"v", 3, 4, 2, 77), KeyValue(b"a", b"u", 3, 3, 1))
    two = WatchEvent(True, KeyValue(b"b", b"", 0, 5, 0))
    news = WatchNews(
        revision=9,
        applied_index=12,
        created=[(4, 6)],
        events=[((1, 2), [one, two]), ((3,), [two])],
        progress=[1, 3],
        ended=[
            WatchEnd(8),
            WatchEnd(9, OutOfRangeError("revision 1 is compacted", field="start_revision"), 5),
            WatchEnd(10, DataLossError("a row is damaged")),
        ],
    )
    watches.tell(news)
    kv = pair(b"a", b"v", 3, 4, 2)
    kv.lease = 77
    first = watch_pb2.Event(kind=PUT, kv=kv, prev_kv=pair(b"a", b"u", 3, 3, 1))
    second = watch_pb2.Event(kind=DELETE, kv=common_pb2.KeyValue(key=b"b", mod_revision=5))
    not_applied = common_pb2.OUTCOME_NOT_APPLIED
    assert await read(stream) == watch_pb2.WatchResponse(
        hears_leader=True,
        header=header(revision=9, applied_index=12),
        created=[watch_pb2.WatchCreated(watch_id=4, start_revision=6)],
        events=[
            watch_pb2.WatchEvents(watch_ids=[1, 2], events=[first, second]),
            watch_pb2.WatchEvents(watch_ids=[3], events=[second]),
        ],
        progress=[1, 3],
        canceled=[
            watch_pb2.WatchCanceled(watch_id=8),
            watch_pb2.WatchCanceled(
                watch_id=9,
                error=common_pb2.Error(
                    code=common_pb2.ERROR_CODE_OUT_OF_RANGE,
                    outcome=not_applied,
                    message="revision 1 is compacted",
                    field="start_revision",
                ),
                compacted_revision=5,
            ),
            watch_pb2.WatchCanceled(
                watch_id=10,
                error=common_pb2.Error(
                    code=common_pb2.ERROR_CODE_DATA_LOSS, outcome=not_applied, message="a row is damaged"
                ),
            ),
        ],
    )


UNKNOWN_FIELD = b"\x9a\x06\x01x"  # field 99, one byte


def with_unknown_in_create(watch_id: int) -> bytes:
    made = create(watch_id).create.SerializeToString() + UNKNOWN_FIELD
    return b"\x0a" + bytes([len(made)]) + made


@pytest.mark.parametrize(
    ("raw", "field", "says"),
    [
        (create(5, b"").SerializeToString(), "key", "key must have 1 to 2048 bytes, got 0"),
        (create(5, LONG).SerializeToString(), "key", "key must have 1 to 2048 bytes, got 2049"),
        (
            create(5, b"a", LONG).SerializeToString(),
            "range_end",
            "range_end must have 1 to 2048 bytes, got 2049",
        ),
        (create(5, b"b", b"b").SerializeToString(), "range_end", "got key b'b', range_end b'b'"),
        (create(5, b"b", b"a").SerializeToString(), "range_end", "range_end must lie above key"),
        (
            create(5, no_put=True, no_delete=True).SerializeToString(),
            "no_delete",
            "no_put and no_delete leave nothing to watch",
        ),
        (create(1).SerializeToString(), "watch_id", "watch_id 1 is that of an open watch"),
        (with_unknown_in_create(5), "create.99", "unknown field: got field number 99 in create"),
        (create(5).SerializeToString() + UNKNOWN_FIELD, "99", "got field number 99 in WatchRequest"),
    ],
    ids=[
        "no key",
        "long key",
        "long end",
        "empty",
        "reversed",
        "filters",
        "id in use",
        "unknown",
        "unknown beside",
    ],
)
async def test_an_invalid_create_gets_an_error_for_its_id_and_the_stream_goes_on(
    served: Served, raw: bytes, field: str, says: str
) -> None:
    stream = raw_stream(served)
    await stream.write(create(1).SerializeToString())
    assert len((await read(stream)).created) == 1  # type: ignore[arg-type]
    await stream.write(raw)
    [canceled] = (await read(stream)).canceled  # type: ignore[arg-type]
    assert canceled.watch_id == watch_pb2.WatchRequest.FromString(raw).create.watch_id
    assert (canceled.error.code, canceled.error.outcome, canceled.error.field) == (
        INVALID,
        common_pb2.OUTCOME_NOT_APPLIED,
        field,
    )
    assert says in canceled.error.message
    await put(served, b"a", b"1")
    assert (await read(stream)).events[0].watch_ids == [1]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NoLeaderError("no leader answered in time", detail={"term": 7}), common_pb2.ERROR_CODE_NO_LEADER),
        (
            ResourceExhaustedError("10000 watches are open, the limit"),
            common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED,
        ),
    ],
)
async def test_the_node_s_refusal_of_a_watch_is_sent_for_its_id(
    served: Served, error: Exception, code: int
) -> None:
    stream, watches = await open_watch(served, create(1))
    watches.create_error = error
    await stream.write(create(2))
    response = await read(stream)
    assert response.header == header(revision=1, applied_index=0)
    assert [(each.watch_id, each.error.code) for each in response.canceled] == [(2, code)]
    await stream.write(create(3))
    assert (await read(stream)).created[0].watch_id == 3


async def test_the_error_of_a_compacted_watch_names_the_first_valid_revision(served: Served) -> None:
    for value in (b"1", b"2", b"3"):
        await put(served, b"a", value)
    await served.kv.Compact(kv_pb2.CompactRequest(revision=3))
    stream = served.watch.Watch()
    await stream.write(create(1, start_revision=2))
    [canceled] = (await read(stream)).canceled
    assert (canceled.error.code, canceled.compacted_revision) == (common_pb2.ERROR_CODE_OUT_OF_RANGE, 3)


@pytest.mark.parametrize(
    ("raw", "says"),
    [
        (b"\xff\xff\xff", "the 3 bytes of the request are no raftstate.v1.WatchRequest"),
        (b"", "a request must hold create, cancel or progress, got none of them"),
        (UNKNOWN_FIELD, "unknown field: got field number 99 in WatchRequest"),
        (cancel(1).SerializeToString() + UNKNOWN_FIELD, "unknown field: got field number 99 in WatchRequest"),
    ],
    ids=["garbage", "nothing", "unknown request", "cancel with unknown"],
)
async def test_an_invalid_request_ends_only_its_own_stream(served: Served, raw: bytes, says: str) -> None:
    other, _ = await open_watch(served, create(1))
    stream = raw_stream(served)
    await stream.write(create(1).SerializeToString())
    await stream.read()
    await stream.write(raw)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stream.read()
    told = error_of(caught.value)
    assert (told.status, told.error.code) == (grpc.StatusCode.INVALID_ARGUMENT, INVALID)
    assert says in told.text
    assert served.node.streams[1].is_closed
    await put(served, b"a", b"1")
    assert (await read(other)).events[0].watch_ids == [1]


async def test_a_stream_ends_unavailable_when_the_node_stops(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    watches.stop()
    told = await refusal(stream.read())
    assert (told.status, told.error.code) == (grpc.StatusCode.UNAVAILABLE, common_pb2.ERROR_CODE_NO_LEADER)
    assert "the node is stopping" in told.text
    assert watches.is_closed


async def test_a_create_at_a_node_that_is_stopping_ends_its_stream(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    watches.create_error = ClosedError("the node is stopping")
    await stream.write(create(2))
    told = await refusal(stream.read())
    assert (told.status, told.error.code) == (grpc.StatusCode.UNAVAILABLE, common_pb2.ERROR_CODE_NO_LEADER)


async def test_a_stream_beyond_the_node_s_limit_is_refused(served: Served) -> None:
    served.node.watches_error = ResourceExhaustedError("this node serves 1024 streams of watches, its limit")
    told = await refusal(served.watch.Watch().read())
    assert (told.status, told.error.code) == (
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED,
    )


async def test_a_half_closed_stream_stays_open_until_its_last_watch_has_ended(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    await stream.done_writing()
    await put(served, b"a", b"1")
    assert (await read(stream)).events[0].events[0].kv.value == b"1"
    watches.cancel(1)
    assert (await read(stream)).canceled == [watch_pb2.WatchCanceled(watch_id=1)]
    await assert_ends_normally(stream)


async def test_a_half_closed_stream_without_watches_ends_normally(served: Served) -> None:
    stream = served.watch.Watch()
    await stream.write(create(1, b""))
    assert (await read(stream)).canceled[0].watch_id == 1
    await stream.done_writing()
    await assert_ends_normally(stream)
    assert served.node.streams[0].is_closed


async def test_a_cancelled_stream_closes_its_watches(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    closed = asyncio.Event()
    watches.close = closed.set  # type: ignore[method-assign]
    stream.cancel()
    async with asyncio.timeout(10):
        await closed.wait()


def large_news(count: int) -> list[WatchNews]:
    event = WatchEvent(False, KeyValue(b"a", bytes(1 << 20), 2, 2, 1))
    return [WatchNews(revision, 0, events=[((1,), [event])]) for revision in range(2, count + 2)]


@pytest.mark.gate
async def test_a_node_prepares_no_news_for_a_client_that_does_not_read(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    for news in large_news(40):
        watches.tell(news)
    # These reads use the same connection, so everything that flow control lets pass has passed by now.
    for _ in range(100):
        await served.kv.Get(kv_pb2.GetRequest(key=b"absent"))
    assert watches.told < 20
    for revision in range(2, 42):
        assert (await read(stream)).header.revision == revision


@pytest.mark.gate
async def test_garbage_from_a_client_that_does_not_read_ends_its_stream_after_the_present_message(
    served: Served,
) -> None:
    stream = raw_stream(served)
    await stream.write(create(1).SerializeToString())
    await stream.read()
    watches = served.node.streams[0]
    for news in large_news(40):
        watches.tell(news)
    for _ in range(100):
        await served.kv.Get(kv_pb2.GetRequest(key=b"absent"))
    told_before = watches.told
    await stream.write(b"\xff")
    revisions: list[int] = []

    async def read_all() -> None:
        while isinstance(response := await stream.read(), watch_pb2.WatchResponse):
            revisions.append(response.header.revision)

    assert (await refusal(read_all())).status is grpc.StatusCode.INVALID_ARGUMENT
    assert revisions == list(range(2, len(revisions) + 2))
    assert len(revisions) >= told_before - 1


async def test_a_node_reads_no_more_from_a_client_that_does_not_read_its_refusals() -> None:
    node = FakeNode()
    reads = 0
    blocked = asyncio.Event()

    class Unread:
        async def read(self) -> bytes | None:
            nonlocal reads
            reads += 1
            return create(reads, b"").SerializeToString() if reads < 100 else None

        async def write(self, message: Message) -> None:
            blocked.set()
            await asyncio.get_running_loop().create_future()

    method = methods_of(node)["Watch/Watch"]
    assert isinstance(method, StreamMethod)
    serving = asyncio.ensure_future(serve(method, Unread()))
    await blocked.wait()
    for _ in range(20):
        await asyncio.sleep(0)
    assert reads == 1
    serving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await serving


async def test_a_stream_that_the_node_abandons_ends_with_the_reason_even_during_a_write() -> None:
    node = FakeNode()
    blocked = asyncio.Event()
    requests = [create(1).SerializeToString()]

    class Stuck:
        async def read(self) -> bytes | None:
            if requests:
                return requests.pop()
            await asyncio.get_running_loop().create_future()
            return None

        async def write(self, message: Message) -> None:
            blocked.set()
            await asyncio.get_running_loop().create_future()

    method = methods_of(node)["Watch/Watch"]
    assert isinstance(method, StreamMethod)
    serving = asyncio.ensure_future(serve(method, Stuck()))
    await blocked.wait()
    [watches] = node.streams
    watches.given_up.set_result("it has not taken 9 bytes")
    with pytest.raises(RefusedError) as caught:
        await serving
    refused = caught.value.refusal
    assert (refused.status, refused.error.message) == (
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        "it has not taken 9 bytes",
    )
    assert watches.is_closed


async def test_only_watches_that_require_a_leader_end_when_the_node_is_cut_off(served: Served) -> None:
    served.node.leader_silent_ms = 1_990
    stream, watches = await open_watch(served, create(1, require_leader=True))
    await stream.write(cancel(1))
    await read(stream)
    for request in (create(1), create(2, require_leader=True)):  # the first one doesn't inherit from its id
        await stream.write(request)
        assert (await read(stream)).created
    served.node.leader_silent_ms = 2_000
    [ended] = (await read(stream)).canceled
    error = ended.error
    assert (ended.watch_id, error.code, error.leader_silent_ms) == (2, common_pb2.ERROR_CODE_NO_LEADER, 2_000)
    assert list(watches.specs) == [1]


@pytest.mark.parametrize(
    ("election_timeout_ms", "silent_ms", "ends"),
    [
        (400, 1_999, False),
        (400, 2_000, True),
        (100, 1_999, False),
        (2_000, 9_999, False),
        (2_000, 10_000, True),
    ],
)
async def test_a_watch_that_requires_a_leader_ends_at_once_at_a_node_that_is_already_cut_off(
    served: Served, election_timeout_ms: int, silent_ms: int, ends: bool
) -> None:
    served.node.timing = Timing(heartbeat_ms=20, election_timeout_ms=election_timeout_ms)
    served.node.leader_silent_ms = silent_ms
    _, watches = await open_watch(served, create(1, start_revision=1, require_leader=True))
    assert list(watches.specs) == ([] if ends else [1])


async def test_heartbeats_come_on_request_and_say_whether_the_node_hears_a_leader(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.server.rpc.watch.HEARTBEAT_S", 0.001)
    monkeypatch.setattr("raftstate.server.rpc.watch._SWEEP_S", 0.001)
    plain, stream = served.watch.Watch(), served.watch.Watch()
    for each in (plain, stream):
        await each.write(create(1))
        await read(each)
    await stream.write(watch_pb2.WatchRequest(progress={"repeat": True}))
    for _ in range(3):
        heartbeat = await read(stream)
        assert (heartbeat.progress, heartbeat.hears_leader) == ([1], True)
    served.node.leader_id = 0
    while heartbeat.hears_leader:
        heartbeat = await read(stream)
    assert heartbeat.HasField("hears_leader")
    assert min(each.told for each in served.node.streams) == 1


async def test_a_note_of_a_real_node_counts_entries_that_made_no_revision(tmp_path: Path) -> None:
    """Otherwise a client that renews a lease takes a healthy node for stuck, and leaves it."""
    async with running(tmp_path) as rig:
        stream = watch_pb2_grpc.WatchStub(rig.channel).Watch()
        await stream.write(create(1))
        await read(stream)
        await rig.own.put(b"a")
        event = await read(stream)
        index = (await rig.own.delete(key=b"missing")).header.applied_index
        await stream.write(PROGRESS)
        note = await read(stream)
        stream.cancel()
    assert note.header.revision == event.header.revision
    assert note.header.applied_index >= index > event.header.applied_index


async def test_news_that_lack_a_revision_do_not_tell_the_node_s_index(served: Served) -> None:
    stream, watches = await open_watch(served, create(1))
    await put(served, b"other", b"0")
    watches.tell(WatchNews(revision=1, applied_index=0, progress=[1]))
    assert (await read(stream)).header == header(revision=1, applied_index=0)
