"""Clients for etcd's API, over gRPC and through the JSON gateway. Both return what they got as JSON."""

from __future__ import annotations

import json
from collections.abc import Generator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from typing import Any, NamedTuple

import grpc
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from raftstate.pb.etcd import rpc_pb2 as pb

Json = dict[str, Any]
TIMEOUT_S = 60.0


class Method(NamedTuple):
    service: str
    path: str
    answer: type[Message]


METHODS = {
    "Range": Method("KV", "kv/range", pb.RangeResponse),
    "Put": Method("KV", "kv/put", pb.PutResponse),
    "DeleteRange": Method("KV", "kv/deleterange", pb.DeleteResponse),
    "Txn": Method("KV", "kv/txn", pb.TxnResponse),
    "Compact": Method("KV", "kv/compaction", pb.Done),
    "LeaseGrant": Method("Lease", "lease/grant", pb.LeaseResponse),
    "LeaseRevoke": Method("Lease", "lease/revoke", pb.Done),
    "LeaseTimeToLive": Method("Lease", "lease/timetolive", pb.LeaseResponse),
    "LeaseLeases": Method("Lease", "lease/leases", pb.LeasesResponse),
}


def as_json(message: Message) -> Json:
    """Return a message as JSON. Fields that our proto file lacks, or has under a wrong number, show too."""
    found = MessageToDict(message, preserving_proto_field_name=True)
    size_bytes = message.ByteSize()
    message.DiscardUnknownFields()
    if message.ByteSize() != size_bytes:
        found["unknown_bytes"] = size_bytes - message.ByteSize()
    return found


class GrpcDoor:
    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address)

    def call(self, method: str, request: Message) -> Json:
        service, _, answer = METHODS[method]
        send = self._channel.unary_unary(f"/etcdserverpb.{service}/{method}", None, answer.FromString)
        try:
            return as_json(send(request.SerializeToString(), timeout=TIMEOUT_S))
        except grpc.RpcError as error:
            return {"status": error.code().name, "message": error.details()}

    def watch(self, request: pb.WatchRequest) -> Generator[Json]:
        send = self._channel.stream_stream("/etcdserverpb.Watch/Watch", None, pb.WatchResponse.FromString)
        stream = send(iter([request.SerializeToString()]), timeout=TIMEOUT_S)
        try:
            yield from map(as_json, stream)
        finally:
            stream.cancel()

    def close(self) -> None:
        self._channel.close()


class JsonDoor:
    def __init__(self, address: str) -> None:
        self._address = address

    def call(self, method: str, request: Message) -> Json:
        with self._post(METHODS[method].path, request) as response:
            body = json.load(response)
        return body if response.status == HTTPStatus.OK else {"status": response.status, **body}

    def watch(self, request: pb.WatchRequest) -> Generator[Json]:
        with self._post("watch", request) as response:
            for line in response:
                yield json.loads(line)["result"]

    @contextmanager
    def _post(self, path: str, request: Message) -> Generator[HTTPResponse]:
        with closing(HTTPConnection(self._address, timeout=TIMEOUT_S)) as connection:
            body = json.dumps(as_json(request))
            connection.request("POST", f"/v3/{path}", body, {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                yield response


Door = GrpcDoor | JsonDoor
