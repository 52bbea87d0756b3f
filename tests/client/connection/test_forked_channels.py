"""How the calls of a forked child end if their connection goes silent, breaks, or is closed."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import PingReceived
from h2.settings import SettingCodes

from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.forked_channels import ForkedChannel
from raftstate.engines.etcd.calls import RANGE

WINDOW_BYTES = 1 << 30


@pytest.mark.gate
@pytest.mark.parametrize("size_bytes", [1, 16 << 20], ids=["small", "more than the socket takes"])
async def test_a_connection_that_goes_silent_after_a_ping_ends_its_calls(size_bytes: int) -> None:
    silent: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()

    async def answer_one_ping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection, events = H2Connection(H2Configuration(client_side=False)), []
        connection.initiate_connection()
        connection.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES})
        connection.increment_flow_control_window(WINDOW_BYTES)
        while PingReceived not in map(type, events) and not reader.at_eof():
            events = connection.receive_data(await reader.read(65_536))
            writer.write(connection.data_to_send())
        silent.put_nowait(writer)

    async with await asyncio.start_server(answer_one_ping, "127.0.0.1", 0) as server:
        channel = ForkedChannel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", None, (0.4, 0.3))
        for _ in range(2):  # the second round needs a new connection
            first = asyncio.create_task(channel.unary(RANGE, RANGE.request(), 20, ()))
            writer = await silent.get()
            second = channel.unary(RANGE, RANGE.request(key=bytes(size_bytes)), 20, ())
            failures = await asyncio.gather(first, second, return_exceptions=True)
            writer.close()
            assert [(type(each), each.status) for each in failures] == 2 * [
                (RpcFailure, StatusCode.UNAVAILABLE)
            ]
        await channel.close()


@pytest.mark.parametrize("failure", ["timeout", "broken call", "broken stream"])
async def test_a_failed_call_leaves_the_timeouts_of_its_task_working(failure: str) -> None:
    async def never_answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionResetError):
            await (reader.read() if failure == "timeout" else reader.readexactly(1 << 16))

    async with await asyncio.start_server(never_answer, "127.0.0.1", 0) as server:
        channel = ForkedChannel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", None, (600, 600))
        request = RANGE.request(key=bytes(1 << 20))  # more than the window, so the sending waits
        if failure == "broken stream":
            call = channel.stream(RANGE, ()).write(request)
        else:
            call = channel.unary(RANGE, request, 0.2 if failure == "timeout" else 60, ())
        with pytest.raises(RpcFailure):
            await call
        await channel.close()
    assert asyncio.current_task().cancelling() == 0
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.Event().wait()


@pytest.mark.parametrize("turns", [1, 3, 20])
@pytest.mark.parametrize("is_connected", [False, True])
async def test_closing_ends_a_call_that_has_just_begun(is_connected: bool, turns: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        channel = ForkedChannel(f"127.0.0.1:{silent.getsockname()[1]}", None, (600, 600))
        if is_connected:
            await channel.stream(RANGE, ()).write(RANGE.request())
        call = asyncio.create_task(channel.unary(RANGE, RANGE.request(), 30, ()))
        for _ in range(turns):
            await asyncio.sleep(0)
        await channel.close()
        with pytest.raises(RpcFailure) as raised:
            await call
    assert raised.value.status == StatusCode.UNAVAILABLE
