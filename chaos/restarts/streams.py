"""A watch of the key `WATCHED` in each protocol, on a stream of its own.

Each takes the first revision, and yields the events of each message. It raises `CallError` if the stream
ends with an error.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from typing import Any

import grpc

import raftstate
from chaos.restarts.calls import UNAVAILABLE, CallError, Gateway, to_base64, translating
from chaos.restarts.notes import WATCHED, Change
from chaos.runner.tolerance import TIMEOUT_S
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import watch_pb2

Messages = Generator[list[Change], None, None]
Watch = Callable[[int], Messages]
_CANCELED = "a canceled watch"
"""Stands for the status if the node ends the watch and not its stream. Clients don't resume such a watch."""


def watch_library(store: raftstate.Client, revision: int) -> Messages:
    """Watch with the Python client, which resumes by itself."""
    with translating(), store.watch(WATCHED, start_revision=revision) as events:
        for event in events:
            yield changes_of([event])


def watch_plain(channel: grpc.Channel, revision: int) -> Messages:
    """Watch over our gRPC API."""
    request = watch_pb2.WatchRequest(
        create={"watch_id": 1, "key": WATCHED.encode(), "start_revision": revision}
    )
    with closing(_stream(channel, "/raftstate.v1.Watch/Watch", request.SerializeToString())) as stream:
        for message in map(watch_pb2.WatchResponse.FromString, stream):
            if message.canceled:
                raise CallError("refused", _CANCELED, message.canceled[0].error.message)
            yield changes_of(event for group in message.events for event in group.events)


def watch_etcd(channel: grpc.Channel, revision: int) -> Messages:
    """Watch over etcd's gRPC API."""
    request = etcd.WatchRequest(create_request={"key": WATCHED.encode(), "start_revision": revision})
    with closing(_stream(channel, "/etcdserverpb.Watch/Watch", request.SerializeToString())) as stream:
        for message in map(etcd.WatchResponse.FromString, stream):
            if message.canceled:
                raise CallError("refused", _CANCELED, message.cancel_reason)
            yield changes_of(message.events)


def watch_gateway(endpoint: str, revision: int) -> Messages:
    """Watch over etcd's JSON gateway."""
    request = {"create_request": {"key": to_base64(WATCHED), "start_revision": revision}}
    with closing(Gateway(endpoint)) as gateway:
        for message in gateway.post("/v3/watch", request):
            result = message["result"]
            if result.get("canceled"):
                raise CallError("refused", _CANCELED, result.get("cancel_reason", ""))
            pairs = (event["kv"] for event in result.get("events", ()))
            yield [
                Change(int(kv["mod_revision"]), WATCHED, int(base64.b64decode(kv["value"]))) for kv in pairs
            ]
    # HTTP has no status at the end of a body. The gateway's clients resume after any end.
    raise CallError("cut off", UNAVAILABLE, "the body has ended")


def changes_of(events: Iterable[Any]) -> list[Change]:
    """Return the changes of the library's events, or of either gRPC API's."""
    return [Change(event.kv.mod_revision, event.kv.key.decode(), int(event.kv.value)) for event in events]


def _stream(channel: grpc.Channel, method: str, request: bytes) -> Generator[bytes, None, None]:
    call = channel.unary_stream(method)(request, timeout=TIMEOUT_S)  # so that a silent stream is noted
    try:
        with translating():
            yield from call
    finally:
        call.cancel()
