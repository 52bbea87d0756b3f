"""The gRPC server: its addresses, its health reports, and reflection."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from raftstate._util.tls import Certificates
from raftstate._util.tls_listener import Security
from raftstate.errors import ConfigError, InvalidArgumentError
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc, watch_pb2, watch_pb2_grpc
from raftstate.server.rpc import server
from raftstate.server.rpc.meter import CallKind
from raftstate.server.rpc.port import public
from raftstate.server.rpc.server import RpcServer, check_listen_host
from raftstate.server.rpc.stream import Stream
from raftstate.server.rpc.watch import WatchHandlers
from tests.server.rpc.conftest import Served
from tests.server.rpc.fake_node import FakeNode, Gate, take
from tests.server.rpc.resolver import resolve_to
from tests.support.line import Line
from tests.support.meters import under_way
from tests.support.waiting import until_async
from tests.system.tls.conftest import Authority

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
PUBLIC = tuple(
    f"raftstate.v1.{name}" for name in ("KV", "Pipeline", "Session", "Lease", "Watch", "Cluster", "Users")
)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.9.10", "::1", "localhost"])
def test_loopback_addresses_are_always_allowed(host: str) -> None:
    check_listen_host(host, insecure=False)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "192.168.1.7", "example.org", "localhost.example.org"])
def test_other_addresses_are_refused_unless_insecure_is_given(host: str) -> None:
    with pytest.raises(
        ConfigError, match=r"refusing to listen on .*; listen on 127.0.0.1 .* give --insecure"
    ):
        check_listen_host(host, insecure=False)
    check_listen_host(host, insecure=True)


async def test_a_server_does_not_bind_a_refused_address() -> None:
    with pytest.raises(ConfigError, match=r"refusing to listen on '0\.0\.0\.0'"):
        RpcServer(FakeNode(), host="0.0.0.0", port=0)


async def test_the_error_about_a_port_in_use_names_it(
    served: Served, capfd: pytest.CaptureFixture[str]
) -> None:
    port = served.server.port
    refusal = (
        f"can't listen on 127.0.0.1:{port}: another process uses the port. Give another address by --lis"
    )
    with pytest.raises(ConfigError, match=refusal):
        RpcServer(FakeNode(), host="127.0.0.1", port=port)
    assert capfd.readouterr().err == ""  # gRPC would print a line of its own


@pytest.fixture
async def fast_server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RpcServer]:
    """A server whose pings are 50 times as fast."""
    faster = tuple(
        (name, value // 50 if name.endswith("_ms") else value) for name, value in server.PORT_OPTIONS
    )
    monkeypatch.setattr(server, "PORT_OPTIONS", faster)
    served = RpcServer(FakeNode(), host="127.0.0.1", port=0)
    await served.start()
    yield served
    await served.stop(0)


async def test_the_streams_of_a_disconnected_client_end(fast_server: RpcServer) -> None:
    watch = CallKind("raftstate.v1.Watch", "Watch", "bidi_stream")
    line = Line(fast_server.port)
    async with line.open() as address, grpc.aio.insecure_channel(address) as channel:
        stream = watch_pb2_grpc.WatchStub(channel).Watch()
        await stream.write(watch_pb2.WatchRequest(create=watch_pb2.WatchCreate(watch_id=1, key=b"k")))
        await stream.read()
        assert under_way(fast_server.meter, watch) == 1
        line.cut()
        await until_async(lambda: not under_way(fast_server.meter, watch))


async def test_clients_may_ping_as_often_as_the_server_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    faster = tuple(
        (name, value // 500 if "interval" in name else value) for name, value in server.PORT_OPTIONS
    )
    monkeypatch.setattr(server, "PORT_OPTIONS", faster)
    served = RpcServer(FakeNode(), host="127.0.0.1", port=0)
    await served.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    settings, ping, go_away = 4, 6, 7  # frames of HTTP/2

    async def received(kinds: tuple[int, ...]) -> int:
        while True:
            head = await reader.readexactly(9)
            await reader.readexactly(int.from_bytes(head[:3]))
            if head[3] in kinds:
                return head[3]

    try:
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, settings, 0, 0, 0, 0, 0)))
        await received((settings,))
        for _ in range(10):
            writer.write(bytes((0, 0, 8, ping, 0, 0, 0, 0, 0)) + bytes(8))
            assert await received((ping, go_away)) == ping
            await asyncio.sleep(3 * server.CLIENT_PING_INTERVAL_MS_MIN / 500 / 1e3)
    finally:
        writer.close()
        await served.stop(0)


def taken_port(host: str) -> tuple[socket.socket, int]:
    listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    return listener, listener.getsockname()[1]


async def test_a_name_is_refused_if_the_port_is_in_use_at_any_of_its_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    taken, port = taken_port("127.0.0.1")
    with taken, pytest.raises(ConfigError, match=f"127.0.0.1:{port}, an address of localhost: another"):
        RpcServer(FakeNode(), host="localhost", port=port)
    resolve_to(monkeypatch, "127.0.0.1", "127.0.0.2")
    taken, port = taken_port("127.0.0.2")
    with taken, pytest.raises(ConfigError, match=f"127.0.0.2:{port}, an address of localhost: another"):
        RpcServer(FakeNode(), host="localhost", port=port)


@pytest.mark.parametrize("takes_plain", [False, True])
async def test_with_tls_a_name_is_served_at_all_its_addresses_too(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, takes_plain: bool
) -> None:
    folder = Authority(tmp_path).issue("n1", "127.0.0.1", "127.0.0.2")
    resolve_to(monkeypatch, "127.0.0.1", "127.0.0.2")
    security = Security(Certificates(folder, is_node=True), asks=False, takes_plain=takes_plain)
    server = RpcServer(FakeNode(), host="localhost", port=0, security=security)
    await server.start()
    try:
        for host in ("127.0.0.1", "127.0.0.2"):
            trusted = grpc.ssl_channel_credentials((tmp_path / "ca.crt").read_bytes())
            async with grpc.aio.secure_channel(f"{host}:{server.port}", trusted) as channel:
                assert await statuses(channel) == dict.fromkeys(("", *PUBLIC), SERVING)
    finally:
        await server.stop(0)


async def test_a_name_is_served_at_all_addresses_that_this_machine_has(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resolve_to(monkeypatch, "2001:db8::1", "127.0.0.1", "127.0.0.2")
    server = RpcServer(FakeNode(), host="localhost", port=0)
    await server.start()
    try:
        for host in ("127.0.0.1", "127.0.0.2"):
            async with grpc.aio.insecure_channel(f"{host}:{server.port}") as channel:
                assert await statuses(channel) == dict.fromkeys(("", *PUBLIC), SERVING)
    finally:
        await server.stop(0)
    resolve_to(monkeypatch, "2001:db8::1")
    with pytest.raises(ConfigError, match="none of its addresses is this machine's"):
        RpcServer(FakeNode(), host="localhost", port=0)


async def test_a_name_that_can_t_be_resolved_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_args: object, **_options: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises(ConfigError, match=r"'localhost': the name can't be resolved \(Name or service"):
        RpcServer(FakeNode(), host="localhost", port=0)


async def statuses(channel: grpc.aio.Channel) -> dict[str, int]:
    stub = health_pb2_grpc.HealthStub(channel)
    names = ("", *PUBLIC)
    return {name: (await stub.Check(health_pb2.HealthCheckRequest(service=name))).status for name in names}


CLUSTER = "raftstate.v1.Cluster"


def watched(channel: grpc.aio.Channel, service: str) -> AsyncIterator[int]:
    """Return an iterator over the status of a service: the present one, and each later one."""
    stub = health_pb2_grpc.HealthStub(channel)

    async def follow() -> AsyncIterator[int]:
        async for said in stub.Watch(health_pb2.HealthCheckRequest(service=service), timeout=20):
            yield said.status

    return follow()


async def test_services_that_need_a_leader_report_its_loss_and_cluster_goes_on_serving(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.server.rpc.server.LEADERLESS_S", 0.05)
    assert await statuses(served.channel) == dict.fromkeys(("", *PUBLIC), SERVING)
    kv, whole = watched(served.channel, "raftstate.v1.KV"), watched(served.channel, "")
    assert (await anext(kv), await anext(whole)) == (SERVING, SERVING)
    served.node.leader_id = 0
    served.server.health_changed()
    assert (await anext(kv), await anext(whole)) == (NOT_SERVING, NOT_SERVING)
    assert await statuses(served.channel) == {**dict.fromkeys(("", *PUBLIC), NOT_SERVING), CLUSTER: SERVING}
    served.node.leader_id = 1
    served.server.health_changed()
    assert (await anext(kv), await anext(whole)) == (SERVING, SERVING)


async def test_a_short_election_is_not_reported(served: Served) -> None:
    kv = watched(served.channel, "raftstate.v1.KV")
    assert await anext(kv) == SERVING
    for leader in (0, 1):
        served.node.leader_id = leader
        served.server.health_changed()
        assert (await statuses(served.channel))["raftstate.v1.KV"] == SERVING
    # The next report comes from `may_read`, and not from the short loss of the leader.
    served.node.may_read = False
    served.server.health_changed()
    assert await anext(kv) == NOT_SERVING


async def test_a_node_that_may_not_serve_reads_still_takes_writes(served: Served) -> None:
    served.node.may_read = False
    kv = watched(served.channel, "raftstate.v1.KV")
    assert await anext(kv) == SERVING
    served.server.health_changed()
    assert await anext(kv) == NOT_SERVING
    assert await statuses(served.channel) == {
        "": NOT_SERVING,
        **dict.fromkeys(PUBLIC, SERVING),
        **{f"raftstate.v1.{name}": NOT_SERVING for name in ("KV", "Lease", "Watch")},
    }


async def test_a_node_that_stops_reports_that_it_serves_nothing(served: Served) -> None:
    cluster = watched(served.channel, CLUSTER)
    assert await anext(cluster) == SERVING
    served.server.stop_serving()
    assert await anext(cluster) == NOT_SERVING
    assert await statuses(served.channel) == dict.fromkeys(("", *PUBLIC), NOT_SERVING)


async def test_calls_are_counted_by_method_and_status(served: Served) -> None:
    await served.kv.Put(kv_pb2.PutRequest(key=b"a"))
    with pytest.raises(grpc.aio.AioRpcError):
        await served.kv.Put(kv_pb2.PutRequest())
    meter = served.server.meter
    put = CallKind("raftstate.v1.KV", "Put", "unary")
    assert {status: count for (kind, status), count in meter.handled.items() if kind == put} == {
        "OK": 1,
        "INVALID_ARGUMENT": 1,
    }
    assert (meter.started[put], under_way(meter, put), sum(meter.seconds[put].snapshot().counts)) == (2, 0, 2)
    assert meter.received_bytes == len(kv_pb2.PutRequest(key=b"a").SerializeToString())
    assert meter.sent_bytes > 0


async def test_a_node_that_can_t_serve_yet_reports_that_from_the_start() -> None:
    node = FakeNode()
    node.is_serving = False
    server = RpcServer(node, host="127.0.0.1", port=0)
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
            assert await statuses(channel) == dict.fromkeys(("", *PUBLIC), NOT_SERVING)
    finally:
        await server.stop(0)


async def reflected(channel: grpc.aio.Channel, **question: str) -> reflection_pb2.ServerReflectionResponse:
    async def ask() -> AsyncIterator[reflection_pb2.ServerReflectionRequest]:
        yield reflection_pb2.ServerReflectionRequest(**question)

    async for response in reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(ask()):
        return response
    raise AssertionError("no answer")


@pytest.mark.parametrize("symbol", ["KV", "KV.Put", "PutRequest", "PutRequest.key", "KV.Nothing"])
async def test_reflection_finds_each_kind_of_symbol(served: Served, symbol: str) -> None:
    response = await reflected(served.channel, file_containing_symbol=f"raftstate.v1.{symbol}")
    assert response.HasField("error_response") == (symbol == "KV.Nothing")


async def test_reflection_lists_the_services(served: Served) -> None:
    response = await reflected(served.channel, list_services="")
    listed = {service.name for service in response.list_services_response.service}
    assert listed == {*PUBLIC, "grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"}


@pytest.mark.gate
async def test_every_method_that_reflection_lists_answers(served: Served) -> None:
    paths = []
    for listed in (await reflected(served.channel, list_services="")).list_services_response.service:
        response = await reflected(served.channel, file_containing_symbol=listed.name)
        files = map(FileDescriptorProto.FromString, response.file_descriptor_response.file_descriptor_proto)
        services = {f"{file.package}.{service.name}": service for file in files for service in file.service}
        paths += [f"/{listed.name}/{method.name}" for method in services[listed.name].method]
    assert {"/raftstate.v1.KV/Put", "/grpc.health.v1.Health/Watch"} < set(paths)
    unanswered = {}
    for path in paths:
        call = served.channel.unary_stream(path)(b"", timeout=10)  # the empty message of any type
        try:
            await call.read()
        except grpc.aio.AioRpcError as failure:
            if "raftstate-error-bin" not in failure.trailing_metadata():  # a handler's refusal is an answer
                unanswered[path] = failure.code()
        call.cancel()
    assert unanswered == {}


@pytest.mark.skipif(not hasattr(health_pb2, "HealthListRequest"), reason="grpcio-health-checking lacks List")
async def test_the_list_of_health_has_the_status_of_each_service(served: Served) -> None:
    served.node.may_read = False
    kv = watched(served.channel, "raftstate.v1.KV")
    served.server.health_changed()
    while await anext(kv) == SERVING:
        pass
    listed = await health_pb2_grpc.HealthStub(served.channel).List(health_pb2.HealthListRequest())
    assert {name: each.status for name, each in listed.statuses.items()} == await statuses(served.channel)


async def test_a_stop_lets_running_calls_finish_within_the_grace_period() -> None:
    node = FakeNode()
    node.on_write = gate = Gate()
    server = RpcServer(node, host="127.0.0.1", port=0)
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        call = kv_pb2_grpc.KVStub(channel).Put(kv_pb2.PutRequest(key=b"a"))
        await take(gate.entered, 1)
        stopping = asyncio.ensure_future(server.stop(10))
        gate.open()
        assert (await call).header.revision == 2
        await stopping


async def test_a_stranger_whose_request_does_not_arrive_makes_room_for_the_next(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(public, "ARRIVING_MAX", 1)
    idle = reflection_pb2_grpc.ServerReflectionStub(served.channel).ServerReflectionInfo()
    await idle.write(reflection_pb2.ServerReflectionRequest(list_services=""))
    await idle.read()  # so the node waits for another request
    check = health_pb2_grpc.HealthStub(served.channel).Check(health_pb2.HealthCheckRequest())
    assert (await check).status == SERVING
    assert await idle.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("status", [grpc.StatusCode.OK, grpc.StatusCode.INVALID_ARGUMENT])
async def test_a_stream_that_ends_during_its_first_write_tells_its_status(
    status: grpc.StatusCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def watch(_self: WatchHandlers, stream: Stream) -> None:
        writing = asyncio.create_task(stream.write(watch_pb2.WatchResponse()))
        await asyncio.sleep(0)
        writing.cancel()
        await asyncio.wait([writing])
        if status is not grpc.StatusCode.OK:
            raise InvalidArgumentError("the request is malformed")

    monkeypatch.setattr(WatchHandlers, "watch", watch)
    server = RpcServer(FakeNode(), host="127.0.0.1", port=0)
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
            stream = watch_pb2_grpc.WatchStub(channel).Watch(timeout=10)
            assert await stream.read() == watch_pb2.WatchResponse()
            assert await stream.code() is status
    finally:
        await server.stop(0)
