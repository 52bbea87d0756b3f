"""The operations and answers of programs, as plain data that both stores understand.

Programs name revisions relative to the store's state (`Reference`), not by number. So a program stays valid
if some of its operations are removed.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

TO_THE_END = b"\x00"
"""As range_end: all keys from `key` on."""

Target = Literal["version", "create_revision", "mod_revision", "value", "lease"]
Result = Literal["=", "!=", ">", "<"]
Order = Literal["none", "ascend", "descend"]
SortTarget = Literal["key", "version", "create_revision", "mod_revision", "value"]


@dataclass(frozen=True, slots=True)
class Reference:
    """A number that is computed when the operation is sent. It is at least 1.

    `base` says where to count from, and `offset` is added to it:
    now: the current revision; compacted: the revision of the last compaction; created, modified, version: the
    create revision, mod revision or version of `key` in the last answer that had it. With `between`, `offset`
    is a position between the last compaction (0) and now (1000).
    """

    base: Literal["now", "compacted", "between", "created", "modified", "version"]
    offset: int = 0
    key: bytes = b""


Number = int | Reference


# ---- operations


@dataclass(frozen=True, slots=True)
class Put:
    key: bytes
    value: bytes
    lease: int = 0
    prev_kv: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


@dataclass(frozen=True, slots=True)
class Range:
    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: Number = 0
    keys_only: bool = False
    count_only: bool = False
    order: Order = "none"
    target: SortTarget = "key"


@dataclass(frozen=True, slots=True)
class Compare:
    key: bytes
    target: Target
    result: Result
    operand: Number | bytes
    range_end: bytes = b""


@dataclass(frozen=True, slots=True)
class Txn:
    compares: tuple[Compare, ...] = ()
    success: tuple[Put | Delete | Range, ...] = ()
    failure: tuple[Put | Delete | Range, ...] = ()


@dataclass(frozen=True, slots=True)
class Compact:
    revision: Number


@dataclass(frozen=True, slots=True)
class Grant:
    id: int
    ttl_s: int


@dataclass(frozen=True, slots=True)
class Revoke:
    id: int


@dataclass(frozen=True, slots=True)
class Renew:
    id: int


@dataclass(frozen=True, slots=True)
class TimeToLive:
    id: int
    keys: bool = True


@dataclass(frozen=True, slots=True)
class Leases:
    pass


@dataclass(frozen=True, slots=True)
class Watch:
    """Opens a watch called `name`. `start` 0: it begins with the next change."""

    name: str
    key: bytes
    range_end: bytes = b""
    start: Number = 0
    prev_kv: bool = False
    no_put: bool = False
    no_delete: bool = False


@dataclass(frozen=True, slots=True)
class Collect:
    """Checks the watch `name`. It puts and deletes the watch's first key as an end mark, and then compares
    all events up to there. Without such a watch it does nothing.
    """

    name: str


Request = Put | Delete | Range | Txn | Compact | Grant | Revoke | Renew | TimeToLive | Leases
Operation = Request | Watch | Collect
WRITES = (Put, Delete, Txn, Compact, Grant, Revoke, Renew)


# ---- answers


class KeyValue(NamedTuple):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class PutAnswer(NamedTuple):
    prev_kv: KeyValue | None


class DeleteAnswer(NamedTuple):
    deleted: int
    prev_kvs: list[KeyValue]


class RangeAnswer(NamedTuple):
    kvs: list[KeyValue]
    more: bool
    count: int


class TxnAnswer(NamedTuple):
    succeeded: bool
    responses: list[PutAnswer | DeleteAnswer | RangeAnswer]


class CompactAnswer(NamedTuple):
    pass


class LeaseAnswer(NamedTuple):
    """The answer to a grant, a renewal, a revoke (`ttl_s` 0) and a time-to-live request (with sorted
    `keys`)."""

    id: int
    ttl_s: int
    keys: list[bytes]


class LeasesAnswer(NamedTuple):
    ids: list[int]


class Event(NamedTuple):
    kind: Literal["put", "delete"]
    kv: KeyValue
    prev_kv: KeyValue | None


class WatchAnswer(NamedTuple):
    """All events of a watch up to the end mark.

    `ending`: "finished"; "compacted 17": refused, because it would start below this compacted revision;
    "late": the end mark did not arrive in time; or the gRPC status with which the stream failed.
    """

    events: list[Event]
    ending: str


class Refusal(NamedTuple):
    """`kind`: the name of the gRPC status. `message` is not compared, since each store has its own texts."""

    kind: str
    message: str


Answer = (
    PutAnswer
    | DeleteAnswer
    | RangeAnswer
    | TxnAnswer
    | CompactAnswer
    | LeaseAnswer
    | LeasesAnswer
    | WatchAnswer
    | Refusal
)


class Reply(NamedTuple):
    """`revision`: from the header; None if there is no header, as in refusals and the answers of watches."""

    revision: int | None
    answer: Answer


# ---- resolving references


class Picture:
    """What the answers of a store have shown of its state, as far as references need it."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = 1
        self._seen: dict[bytes, KeyValue] = {}

    def learn(self, request: Request, reply: Reply) -> None:
        """Update this picture from the reply to a request."""
        if reply.revision is not None:
            self.revision = reply.revision
        if isinstance(request, Compact) and isinstance(reply.answer, CompactAnswer):
            assert isinstance(request.revision, int)
            self.compacted = request.revision
        for kv in pairs(reply.answer):
            self.see(kv)

    def see(self, kv: KeyValue) -> None:
        """Record the latest known version of a key."""
        self._seen[kv.key] = kv

    def number(self, number: Number) -> int:
        """Return the number that a reference stands for now."""
        if isinstance(number, int):
            return number
        kv = self._seen.get(number.key)
        base = {
            "now": self.revision,
            "compacted": self.compacted,
            "between": self.compacted + (self.revision - self.compacted) * number.offset // 1000,
            "created": kv.create_revision if kv else 0,
            "modified": kv.mod_revision if kv else 0,
            "version": kv.version if kv else 0,
        }[number.base]
        return max(1, base if number.base == "between" else base + number.offset)

    def resolve(self, request: Request) -> Request:
        """Return the request with every reference replaced by its number."""
        if isinstance(request, Range | Compact):
            return replace(request, revision=self.number(request.revision))
        if isinstance(request, Txn):
            return Txn(
                tuple(
                    compare
                    if isinstance(compare.operand, bytes)
                    else replace(compare, operand=self.number(compare.operand))
                    for compare in request.compares
                ),
                tuple(map(self._resolve_nested, request.success)),
                tuple(map(self._resolve_nested, request.failure)),
            )
        return request

    def _resolve_nested(self, operation: Put | Delete | Range) -> Put | Delete | Range:
        if isinstance(operation, Range):
            return replace(operation, revision=self.number(operation.revision))
        return operation


def pairs(answer: Answer) -> list[KeyValue]:
    """Return all key-value pairs that an answer holds."""
    if isinstance(answer, PutAnswer):
        return [answer.prev_kv] if answer.prev_kv else []
    if isinstance(answer, DeleteAnswer):
        return answer.prev_kvs
    if isinstance(answer, RangeAnswer):
        return answer.kvs
    if isinstance(answer, TxnAnswer):
        return [kv for response in answer.responses for kv in pairs(response)]
    if isinstance(answer, WatchAnswer):
        return [event.kv for event in answer.events]
    return []
