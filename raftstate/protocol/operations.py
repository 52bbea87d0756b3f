"""The operations that a pipeline command can carry, and how each reads its answer.

The ledger uses them through one interface, `Operation`. `Put`, `Get`, `Range` and `Delete` can also be part
of a transaction; `txn` combines them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, Protocol, TypeVar

from raftstate.errors import IndefiniteError
from raftstate.pb.v1 import pipeline_pb2, txn_pb2
from raftstate.protocol import limits, requests
from raftstate.protocol.limits import BytesLike, HasId, Key
from raftstate.protocol.results import key_value
from raftstate.protocol.sealed import checked_owner
from raftstate.protocol.types import DeleteResult, KeyValue, PutResult, RangeResult, SortBy

T = TypeVar("T", covariant=True)

_COMMAND_BYTES = 40
"""An upper bound for the wire's overhead of a command: serial, tags and lengths."""
_NUMBERS_BYTES = 48
"""An upper bound for the numbers and flags of any operation on the wire."""


class Operation(Protocol[T]):
    """An operation that is sent as one command, possibly several times.

    Its result methods raise `IndefiniteError` if the node's answer does not fit the operation.
    """

    @property
    def size_bytes(self) -> int:
        """An upper bound of the command's size on the wire."""

    @property
    def weight(self) -> int:
        """How much it counts towards `BatchReply.batch_operations`."""

    def _fill(self, command: pipeline_pb2.Command) -> None:
        """Write the operation into a command that so far holds only its serial."""

    def _done(self, revision: int) -> T:
        """Return the result for an answer that holds only a revision."""

    def _result(self, answer: pipeline_pb2.Answer) -> T:
        """Return the result from an answer without an error."""


class _Command:
    """The base of most operations. It treats a bare revision as an answer without other fields."""

    __slots__ = ()
    weight: ClassVar[int] = 1

    def _done(self: Operation[T], revision: int) -> T:
        return self._result(pipeline_pb2.Answer(revision=revision))


# ---- operations that transactions have, too


@dataclass(init=False, slots=True)
class Put:
    """Stores a value under a key.

    Args:
        key: 1 to 2,048 bytes; a str counts in UTF-8.
        value: bytes-like, at most 8 MiB.
        lease: attach the key to this lease, given as a handle or an id. A key has at most one lease; 0
            detaches it.
        prev_kv: also return the previous pair.
        needs: a key that must exist, or the store raises `NeededKeyMissingError`. In a transaction, it must
            exist before the transaction, whichever branch runs.
        owner: encrypt the value under this owner's key; see `AsyncClient.put`.

    Raises:
        InvalidArgumentError: an argument is out of its limits.
    """

    key: bytes
    value: bytes
    lease: int
    prev_kv: bool
    needs: bytes = field(repr=False)
    owner: str | None = field(repr=False)
    size_bytes: int = field(repr=False, compare=False)
    weight: ClassVar[int] = 1

    def __init__(
        self,
        key: Key,
        value: BytesLike,
        *,
        lease: int | HasId = 0,
        prev_kv: bool = False,
        needs: Key | None = None,
        owner: str | None = None,
    ) -> None:
        key = limits.encode_key(key)
        self.key = key
        value = limits.encode_value(value)
        self.value = value
        self.lease = limits.lease_id(lease) if lease != 0 else 0
        self.prev_kv = prev_kv if prev_kv is False else limits.check_flag(prev_kv, "prev_kv")
        needs = b"" if needs is None else limits.encode_key(needs, "needs")
        self.needs = needs
        self.owner = None if owner is None else checked_owner(owner)
        self.size_bytes = len(key) + len(value) + len(needs) + _COMMAND_BYTES

    def _fill(self, command: pipeline_pb2.Command | txn_pb2.RequestOp) -> None:
        put = command.put
        put.key = self.key
        put.value = self.value
        if self.lease:
            put.lease = self.lease
        if self.prev_kv:
            put.prev_kv = True
        if self.needs:
            put.needs = self.needs

    _done = staticmethod(PutResult)
    """A bare revision is the whole result. The class itself saves a call for each put."""

    def _result(self, answer: pipeline_pb2.Answer) -> PutResult:
        return PutResult(answer.revision, key_value(answer.prev_kvs[0]) if answer.prev_kvs else None)

    def _response(self, response: txn_pb2.ResponseOp, revision: int) -> PutResult:
        """Return its result in a transaction."""
        if self.prev_kv and (put := response.put).HasField("prev_kv"):
            return PutResult(revision, key_value(put.prev_kv))
        return PutResult(revision)


@dataclass(init=False, slots=True)
class Delete(_Command):
    """Deletes a key, or all keys of an interval or with a prefix.

    Args:
        key: the key, or the first key of an interval.
        range_end: delete all keys of [key, range_end).
        prefix: delete all keys that begin with `key` ("": every key).
        prev_kv: also return the deleted pairs.

    Raises:
        InvalidArgumentError: an argument is out of its limits, or the arguments contradict each other.
    """

    key: bytes
    range_end: bytes
    prev_kv: bool
    size_bytes: int = field(repr=False, compare=False)

    def __init__(
        self, key: Key, *, range_end: Key | None = None, prefix: bool = False, prev_kv: bool = False
    ) -> None:
        if range_end is None and prefix is False:
            self.key = limits.encode_key(key)
            self.range_end = b""
        else:
            self.key, self.range_end = requests.interval_to_delete(key, range_end, prefix)
        self.prev_kv = prev_kv if prev_kv is False else limits.check_flag(prev_kv, "prev_kv")
        self.size_bytes = len(self.key) + len(self.range_end) + _COMMAND_BYTES

    def _fill(self, command: pipeline_pb2.Command | txn_pb2.RequestOp) -> None:
        delete = command.delete
        delete.key = self.key
        if self.range_end:
            delete.range_end = self.range_end
        if self.prev_kv:
            delete.prev_kv = True

    def _result(self, answer: pipeline_pb2.Answer) -> DeleteResult:
        return DeleteResult(answer.revision, answer.deleted, tuple(map(key_value, answer.prev_kvs)))

    def _response(self, response: txn_pb2.ResponseOp, revision: int) -> DeleteResult:
        """Return its result in a transaction."""
        delete = response.delete
        previous = tuple(map(key_value, delete.prev_kvs)) if self.prev_kv else ()
        return DeleteResult(revision, delete.deleted, previous)


@dataclass(init=False, slots=True)
class Get:
    """Reads the pair under a key, in a transaction.

    Args:
        key: 1 to 2,048 bytes; a str counts in UTF-8.
        revision: read as of this revision; None: see the effects of the operations before it.

    Raises:
        InvalidArgumentError: an argument is out of its limits.
    """

    key: bytes
    revision: int
    size_bytes: int = field(repr=False, compare=False)

    def __init__(self, key: Key, *, revision: int | None = None) -> None:
        self.key = limits.encode_key(key)
        self.revision = requests.revision_number(revision)
        self.size_bytes = len(self.key) + _COMMAND_BYTES

    def _fill(self, operation: txn_pb2.RequestOp) -> None:
        """Write it into the operation of a transaction."""
        operation.range.key = self.key
        operation.range.revision = self.revision

    def _response(self, response: txn_pb2.ResponseOp, revision: int) -> KeyValue | None:
        """Return its result in a transaction."""
        kvs = response.range.kvs
        return key_value(kvs[0]) if kvs else None


@dataclass(init=False, slots=True)
class Range:
    """Reads the pairs of an interval or a prefix, in a transaction.

    Arguments are those of `AsyncClient.range`. Without a revision, it sees the effects of the operations
    before it.

    Raises:
        InvalidArgumentError: an argument is out of its limits, or the arguments contradict each other.
    """

    query: requests.RangeQuery
    size_bytes: int = field(repr=False, compare=False)

    @requests.refusing_lone_start
    def __init__(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        limit: int | None = None,
        revision: int | None = None,
        sort: SortBy | None = None,
        descending: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
    ) -> None:
        interval = requests.interval_to_read(start, end, prefix)
        self.query = requests.RangeQuery(
            *interval,
            0 if limit is None else limits.check_count(limit, "limit", 1, limits.COUNT_MAX),
            requests.revision_number(revision),
            *requests.sorting(sort, limits.check_flag(descending, "descending")),
            limits.check_flag(keys_only, "keys_only"),
            limits.check_flag(count_only, "count_only"),
        )
        self.size_bytes = len(interval[0]) + len(interval[1]) + _COMMAND_BYTES + _NUMBERS_BYTES

    def _fill(self, operation: txn_pb2.RequestOp) -> None:
        """Write it into the operation of a transaction."""
        self.query.fill(operation.range)

    def _response(self, response: txn_pb2.ResponseOp, revision: int) -> RangeResult:
        """Return its result in a transaction."""
        found = response.range
        kvs = tuple(map(key_value, found.kvs))
        return RangeResult(kvs, found.more, found.count, revision, self.query.by_key)


# ---- operations that stand alone


@dataclass(frozen=True, slots=True)
class Compact(_Command):
    """Forgets the history before a revision."""

    revision: int

    size_bytes: ClassVar[int] = _COMMAND_BYTES

    def _fill(self, command: pipeline_pb2.Command) -> None:
        command.compact.revision = self.revision

    def _result(self, answer: pipeline_pb2.Answer) -> None:
        """Return nothing: an answer without an error says all."""


@dataclass(frozen=True, slots=True)
class RaiseRevision(_Command):
    """Lets a store that has never had a key go on at a higher revision."""

    revision: int

    size_bytes: ClassVar[int] = _COMMAND_BYTES

    def _fill(self, command: pipeline_pb2.Command) -> None:
        command.raise_revision.revision = self.revision

    def _result(self, answer: pipeline_pb2.Answer) -> None:
        """Return nothing: an answer without an error says all."""


class Erased(NamedTuple):
    """The result of an erase."""

    revision: int
    deleted: bool


@dataclass(init=False, slots=True)
class Erase(_Command):
    """Deletes a key together with its history.

    Raises `InvalidArgumentError` if the key is out of its limits.
    """

    key: bytes
    keep_other_history: bool
    size_bytes: int = field(repr=False, compare=False)

    def __init__(self, key: Key, *, keep_other_history: bool = False) -> None:
        self.key = limits.encode_key(key)
        self.keep_other_history = limits.check_flag(keep_other_history, "keep_other_history")
        self.size_bytes = len(self.key) + _COMMAND_BYTES

    def _fill(self, command: pipeline_pb2.Command) -> None:
        command.erase.key = self.key
        command.erase.keep_other_history = self.keep_other_history

    def _result(self, answer: pipeline_pb2.Answer) -> Erased:
        return Erased(answer.revision, bool(answer.deleted))


class Granted(NamedTuple):
    """A lease that was granted or renewed."""

    id: int
    ttl_ms: int


class _Lease(_Command):
    """The common part of grants and renewals: their answer."""

    __slots__ = ()

    size_bytes: ClassVar[int] = _COMMAND_BYTES

    def _result(self, answer: pipeline_pb2.Answer) -> Granted:
        if not answer.HasField("lease"):
            raise IndefiniteError("the node answered a grant or renewal of a lease without the lease's id")
        return Granted(answer.lease.id, answer.lease.ttl_ms)


@dataclass(frozen=True, slots=True)
class GrantLease(_Lease):
    """Grants a lease. `id` 0: the cluster chooses one."""

    id: int
    ttl_ms: int

    def _fill(self, command: pipeline_pb2.Command) -> None:
        command.lease_grant.id = self.id
        command.lease_grant.ttl_ms = self.ttl_ms


@dataclass(frozen=True, slots=True)
class RenewLease(_Lease):
    """Restarts a lease's time to live. `slack_s`: how late the client may notice a failover meanwhile."""

    id: int
    slack_s: float = field(default=0.0, compare=False)
    is_hedged: bool = field(default=False, compare=False)
    """Whether the client may send copies if the answer is late."""

    def _fill(self, command: pipeline_pb2.Command) -> None:
        command.lease_renew.id = self.id


@dataclass(frozen=True, slots=True)
class RevokeLease(_Command):
    """Ends a lease and deletes its keys. The result is their number."""

    id: int

    size_bytes: ClassVar[int] = _COMMAND_BYTES

    def _fill(self, command: pipeline_pb2.Command) -> None:
        command.lease_revoke.id = self.id

    def _result(self, answer: pipeline_pb2.Answer) -> int:
        return answer.deleted
