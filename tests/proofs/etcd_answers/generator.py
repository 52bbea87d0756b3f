"""Draws requests. There are few keys, values and leases, so that requests affect each other."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, TypeVar

from google.protobuf.message import Message

from raftstate.pb.etcd import rpc_pb2 as pb

T = TypeVar("T")
KEYS = (b"a", b"a\0", b"b", b"c", b"c/1", b"d", b"e", b"\xfb\xff")
ENDS = (b"\0", b"b", b"c0", b"\xff")
VALUES = (b"", b"1", b"2", b"\xff\0")
LEASES = (1, 2, 2**63 - 1, -5)
TTL_S = 86_400
"""No lease may expire, because the servers would not end it at the same moment."""
DEPTH_MAX = 2


class Generator:
    """Its user keeps `revision` up to date."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._pick = self._random.choice
        self.revision = 1

    def request(self) -> tuple[str, Message]:
        """Return a method and a request for it."""
        kinds: dict[str, tuple[int, Callable[[], Message]]] = {
            "Range": (22, self._range),
            "Put": (22, self._put),
            "DeleteRange": (4, self._delete),
            "Txn": (40, self._txn),
            "Compact": (4, lambda: pb.CompactRequest(revision=self._recent())),
            "LeaseGrant": (4, lambda: pb.GrantRequest(ID=self._pick(LEASES), TTL=TTL_S)),
            "LeaseRevoke": (2, lambda: pb.LeaseRequest(ID=self._pick(LEASES))),
            "LeaseTimeToLive": (2, lambda: pb.LeaseRequest(ID=self._pick(LEASES), keys=self._chance(0.7))),
            "LeaseLeases": (1, pb.Empty),
        }
        [method] = self._random.choices(list(kinds), [weight for weight, _ in kinds.values()])
        _, make = kinds[method]
        return method, make()

    def watch(self) -> pb.WatchCreate:
        """Return a watch that begins now, or a little earlier or later."""
        return pb.WatchCreate(
            key=self._pick(KEYS),
            range_end=self._maybe(0.6, self._pick(ENDS)),
            start_revision=self._maybe(0.7, self._recent()),
            filters=self._maybe(0.3, [self._pick(pb.WatchCreate.Filter.keys())]),
            prev_kv=self._chance(0.5),
        )

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def _maybe(self, share: float, value: T) -> T | None:
        return value if self._chance(share) else None

    def _recent(self) -> int:
        return max(1, self.revision - self._random.randrange(-1, 25))

    def _key(self) -> bytes:
        return b"" if self._chance(0.005) else self._pick(KEYS)

    def _span(self) -> dict[str, Any]:
        return {"key": self._key(), "range_end": self._maybe(0.4, self._pick(ENDS))}

    def _range(self) -> pb.RangeRequest:
        return pb.RangeRequest(
            **self._span(),
            limit=self._pick([0, 0, 0, 1, 3, -1]),
            revision=self._maybe(0.15, self._recent()),
            sort_order=self._pick(pb.RangeRequest.Order.keys()),
            sort_target=self._maybe(0.6, self._pick(pb.RangeRequest.Target.keys())),
            serializable=self._chance(0.2),
            keys_only=self._chance(0.2),
            count_only=self._chance(0.1),
            min_mod_revision=self._maybe(0.07, self._recent()),
            max_mod_revision=self._maybe(0.07, self._recent()),
            min_create_revision=self._maybe(0.07, self._recent()),
            max_create_revision=self._maybe(0.07, self._recent()),
        )

    def _put(self) -> pb.PutRequest:
        ignore_value = self._chance(0.1)
        return pb.PutRequest(
            key=self._key(),
            value=self._maybe(0.1 if ignore_value else 1, self._pick(VALUES)),
            lease=self._maybe(0.2, self._pick(LEASES)),
            prev_kv=self._chance(0.5),
            ignore_value=ignore_value,
            ignore_lease=self._chance(0.1),
        )

    def _delete(self) -> pb.DeleteRequest:
        return pb.DeleteRequest(**self._span(), prev_kv=self._chance(0.5))

    def _compare(self) -> pb.Compare:
        operands: dict[str, dict[str, Any]] = {
            "VERSION": {"version": self._pick([-1, 0, 1, 2])},
            "CREATE": {"create_revision": self._pick([0, self._recent()])},
            "MOD": {"mod_revision": self._pick([0, self._recent()])},
            "VALUE": {"value": self._pick(VALUES)},
            "LEASE": {"lease": self._pick([0, *LEASES])},
        }
        target, result = self._pick(list(operands)), self._pick(pb.Compare.Result.keys())
        return pb.Compare(**self._span(), result=result, target=target, **operands[target])

    def _txn(self, depth: int = 0) -> pb.TxnRequest:
        return pb.TxnRequest(
            compare=[self._compare() for _ in range(self._random.randrange(3))],
            success=[self._operation(depth) for _ in range(self._random.randrange(4))],
            failure=[self._operation(depth) for _ in range(self._random.randrange(3))],
        )

    def _operation(self, depth: int) -> pb.RequestOp:
        if self._chance(0.1 * (DEPTH_MAX - depth)):
            return pb.RequestOp(request_txn=self._txn(depth + 1))
        if self._chance(0.15):
            return pb.RequestOp(request_delete_range=self._delete())
        if self._chance(0.5):
            return pb.RequestOp(request_put=self._put())
        return pb.RequestOp(request_range=self._range())
