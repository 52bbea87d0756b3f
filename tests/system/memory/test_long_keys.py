"""With 100,000 of the longest keys, each method keeps a node within its bound, or names a limit."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import grpc
import pytest

import raftstate
from raftstate import Client, Range, where
from raftstate.errors import ResourceExhaustedError
from raftstate.pb.etcd import rpc_pb2
from raftstate.server.machine.limits import KEY_BYTES_MAX, KEY_WEIGHT_MAX, LEASE_KEYS_MAX
from tests.system.memory.flood import PATIENT_S, watched_cluster

KEYS = 100_000
MOST = LEASE_KEYS_MAX // KEY_WEIGHT_MAX
"""So many keys fit one lease, delete, sort or transaction."""


def make_keys(*, has_prefix: bool) -> list[bytes]:
    chance = random.Random(1)
    if has_prefix:
        return [b"k" * (KEY_BYTES_MAX - 8) + b"%08d" % number for number in range(KEYS)]
    return sorted(b"k" + chance.randbytes(KEY_BYTES_MAX - 1) for _ in range(KEYS))


def etcd_range(endpoint: str, **fields: object) -> int:
    with grpc.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)]) as channel:
        request = rpc_pb2.RangeRequest(key=b"k", range_end=b"l", **fields).SerializeToString()
        try:
            return len(channel.unary_unary("/etcdserverpb.KV/Range")(request, timeout=PATIENT_S))
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
                raise
            raise ResourceExhaustedError(error.details()) from None


def calls(store: Client, endpoint: str, keys: list[bytes]) -> Iterator[tuple[str, Callable[[], object]]]:
    lease = store.lease(3_600).grant()

    def attach(some: list[bytes]) -> None:
        for first in range(0, len(some), 500):
            puts = [raftstate.Put(key, b"", lease=lease) for key in some[first : first + 500]]
            store.txn().then(*puts).commit()

    def watch() -> None:
        with store.watch(prefix="k", start_revision=2) as events:
            assert sum(1 for _ in islice(events, KEYS)) == KEYS

    yield "put", lambda: store.put_many((key, b"") for key in keys)
    yield "scan", lambda: sum(1 for _ in store.scan(prefix="k"))
    yield "scan the past", lambda: sum(1 for _ in store.scan(prefix="k", revision=KEYS // 2))
    yield "watch", watch
    yield "etcd's range", lambda: etcd_range(endpoint)
    yield "etcd's sort", lambda: etcd_range(endpoint, sort_target="MOD", limit=1, min_mod_revision=2)
    yield "attach", lambda: attach(keys[-MOST:])
    yield "attach too many", lambda: attach(keys[:1])
    for name, end in (("too many", b"l"), ("the most", keys[MOST])):
        yield f"sort {name}", lambda end=end: store.range(b"k", end, sort="mod", limit=1)
        count = Range(b"k", end, count_only=True)
        yield f"count {name}", lambda count=count: store.txn().then(count).commit()
        compare = where(b"k", range_end=end).version > 0
        yield f"compare {name}", lambda compare=compare: store.txn().when(compare).commit()
        yield f"delete {name}", lambda end=end: store.delete(b"k", range_end=end)
    yield "revoke", lease.revoke
    yield "delete in portions", lambda: store.delete("k", prefix=True, in_portions=True)
    yield "compact", lambda: store.compact(store.put("last", b"").revision)


@pytest.mark.prove
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("has_prefix", [True, False])
def test_long_keys_keep_a_node_within_its_bound(tmp_path: Path, has_prefix: bool) -> None:
    with (
        watched_cluster(tmp_path, 1, memory_mib=1_024) as (cluster, peaks, bound_mb),
        raftstate.connect(cluster.url, timeout=PATIENT_S) as store,
    ):
        for name, call in calls(store, cluster.endpoints[0], make_keys(has_prefix=has_prefix)):
            began_s, refusal = time.monotonic(), ""
            try:
                call()
            except ResourceExhaustedError as error:
                refusal = error.message
            time.sleep(0.1)  # for a look at the memory
            [peak_mb] = peaks.take().values()
            print(f"{name:20} {peak_mb:5} MB {time.monotonic() - began_s:6.1f} s  {refusal[:150]}")
            assert peak_mb <= bound_mb
            assert name.startswith("etcd") or bool(refusal) == ("too many" in name)
