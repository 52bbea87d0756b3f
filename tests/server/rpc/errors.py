"""Reads the error that a failed call has sent to its client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, NamedTuple

import grpc
import pytest

from raftstate.pb.v1 import common_pb2
from raftstate.server.rpc.refusals import RefusedError


class CallError(NamedTuple):
    status: grpc.StatusCode
    text: str
    error: common_pb2.Error


async def refusal(call: Awaitable[Any]) -> CallError:
    """Await a call that must fail; return its status, text and decoded trailer."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return error_of(caught.value)


def error_of(failure: grpc.aio.AioRpcError) -> CallError:
    error = common_pb2.Error.FromString(failure.trailing_metadata()["raftstate-error-bin"])
    return CallError(failure.code(), failure.details() or "", error)


async def statuses(*calls):
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    return [each.refusal.status.name if isinstance(each, RefusedError) else "OK" for each in outcomes]
