"""Messages that are parts of the answers of a `FakeNode`."""

from __future__ import annotations

from raftstate.pb.v1 import common_pb2
from tests.server.rpc.fake_node import CLUSTER_ID, NODE_ID, TERM


def header(
    *, revision: int, applied_index: int, staleness_bound_us: int | None = None
) -> common_pb2.ResponseHeader:
    return common_pb2.ResponseHeader(
        cluster_id=CLUSTER_ID,
        node_id=NODE_ID,
        revision=revision,
        applied_index=applied_index,
        term=TERM,
        staleness_bound_us=staleness_bound_us,
    )


def pair(key: bytes, value: bytes, create: int, mod: int, version: int) -> common_pb2.KeyValue:
    return common_pb2.KeyValue(
        key=key, value=value, create_revision=create, mod_revision=mod, version=version
    )
