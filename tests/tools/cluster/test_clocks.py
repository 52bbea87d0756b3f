"""Tests the function that lets the clock of a node jump."""

from __future__ import annotations

import time
from pathlib import Path

import grpc
import grpc.aio
import pytest

from cluster.shifted import follow, shift

TIMEOUT_S = 60


@pytest.mark.parametrize("seconds", [-86_400, 86_400])
async def test_timeouts_of_calls_stay_right_when_the_clock_jumps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seconds: float
) -> None:
    async def remaining_s(_request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        return b"%f" % context.time_remaining()

    for name in ("time", "time_ns"):
        monkeypatch.setattr(time, name, getattr(time, name))  # so that pytest restores it
    server = grpc.aio.server()
    handler = grpc.unary_unary_rpc_method_handler(remaining_s)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("clock", {"ask": handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary("/clock/ask")(b"", timeout=TIMEOUT_S)
        follow(tmp_path)
        shift(tmp_path, seconds)
        # Allow a second, because the machine itself may have adjusted its clock meanwhile.
        assert 0 < float(await call) <= TIMEOUT_S + 1
    await server.stop(None)
