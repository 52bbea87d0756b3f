"""The types that client calls return."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Literal, TypeVar

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.protocol.escapes import ends_within_name, escaped

Timeout = float | timedelta | None
"""How long a request may take: seconds, or a `timedelta`. None: the client's timeout."""

Consistency = Literal["linearizable", "bounded", "local", "session"]
"""How fresh a read must be.

"linearizable" (the default) includes every write acknowledged before the read began. "bounded" is at most
`max_lag_ms` old. "local" is whatever the serving node has applied. "session" may come from any node, but is
never older than what this client has read or written.
"""

IfStale = Literal["forward", "wait", "fail"]
"""The behaviour of a bounded read if the node can't prove that its state is at most `max_lag_ms` old.

"forward" (the default) asks another node. "wait" waits for this node until the deadline. "fail" raises
`DeadlineError` after `max_lag_ms`. If the nodes are too far apart for `max_lag_ms`, only "wait" waits, and
the others raise `DeadlineError` at once.
"""

SortBy = Literal["key", "version", "create", "mod", "value"]
"""The sort order of a range: by key, by version (how often the key was put since it was created), by create
revision, by the revision of the last change, or by value (as bytes). Ties are in key order.
"""


class _Answered:
    """Holds a result's node outside its fields.

    Programs store results, and 0.8.0 can't read one with an unknown field. A `__dict__` won't do either,
    because serializers would take it for the whole result.
    """

    __slots__ = ("_node_id",)


_set_node_id = vars(_Answered)["_node_id"].__set__  # a frozen struct refuses `setattr`


class _Aged(msgspec.Struct, _Answered, frozen=True, kw_only=True):
    """A read result with its maximum age, and the node that has answered. Comparison ignores both."""

    staleness_ms: float | None = None

    @property
    def node_id(self) -> int | None:
        """The id of the node that has answered from its copy, as in `status`.

        None: this is not the result of a `get` or a `range`, or it is a stored copy of one.
        """
        return getattr(self, "_node_id", None)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and self._compared() == other._compared()

    def __hash__(self) -> int:
        return hash(self._compared())

    def _compared(self) -> tuple[object, ...]:
        return msgspec.structs.astuple(self)[:-1]  # keyword-only fields come last


_Read = TypeVar("_Read", bound=_Aged)


def answered_by(node_id: int | None, result: _Read) -> _Read:
    """Set `node_id` of a new result, and return the result."""
    _set_node_id(result, node_id)
    return result


class KeyValue(_Aged, frozen=True):
    """A key at one revision. `version` is 1 at creation and grows by one with each put. `lease` 0 means none.

    `staleness_ms`: set on a pair that `get` returned. It is the maximum age when the node read it: every
    write acknowledged earlier than that is included. None: unknown, or the read named a revision.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @property
    def owner(self) -> str | None:
        """The owner whose key has encrypted the value; None: the value has no owner.

        If you pass it on to a put as `owner`, that put is refused once the owner is forgotten.
        """
        return None


class PutResult(msgspec.Struct, frozen=True):
    """The result of a put. `prev_kv`: the previous pair, if there was one and it was asked for."""

    revision: int
    prev_kv: KeyValue | None = None


class DeleteResult(msgspec.Struct, frozen=True):
    """The result of a delete.

    `deleted`: the number of deleted keys. `prev_kvs`: the deleted pairs, if asked for.
    """

    revision: int
    deleted: int
    prev_kvs: tuple[KeyValue, ...] = ()


class EraseResult(msgspec.Struct, frozen=True):
    """The result of an erase.

    `revision`: the key's history before it is gone, and without `keep_other_history` that of all keys.
    `deleted`: whether the key existed. `index`: pass it to `erase_progress`.
    """

    revision: int
    deleted: bool
    index: int


class ForgetResult(msgspec.Struct, frozen=True):
    """The result of a forget.

    `had_key`: whether this call has destroyed a key. `index`: pass it to `erase_progress`, unless it is 0;
    then the owner never had a key. `rows`: how many rows the sweep has deleted, also those of owners who were
    forgotten before.
    """

    had_key: bool
    index: int
    rows: int


class RightStatus(msgspec.Struct, frozen=True):
    """A right. `action`: "r", "w" or "rw" for the keys with this prefix, or what the role may manage, such as
    "members". `str()` gives it as `AsyncClient.set_role` takes it.
    """

    action: str
    prefix: bytes = b""

    def __str__(self) -> str:
        star = "*" if ends_within_name(self.prefix) or self.prefix.endswith(b"*") else ""
        return f"{self.action} {escaped(self.prefix)}{star}" if self.prefix else self.action


class UserStatus(msgspec.Struct, frozen=True):
    """A user. `tokens`: how many tokens are valid."""

    name: str
    roles: tuple[str, ...]
    tokens: int


class UserList(msgspec.Struct, frozen=True):
    """All users, and the rights of each role except `admin`, which has every right.

    `is_open`: nobody has the right to manage users, so everybody may do everything.
    """

    users: tuple[UserStatus, ...]
    roles: dict[str, tuple[RightStatus, ...]]
    is_open: bool


class RevisionTime(msgspec.Struct, frozen=True):
    """A revision, and a time at which it was the latest: seconds since 1970, by the clock of a leader."""

    revision: int
    time: float


class RevisionAt(msgspec.Struct, frozen=True):
    """The newest revision known at or before a time.

    `revision` was the latest at `time` (seconds since 1970). `next`: the next revision with a known time;
    None: there is none. The times of the revisions between the two are unknown. `oldest` and `newest`: the
    first and the last known time.
    """

    revision: int
    time: float
    next: RevisionTime | None
    oldest: RevisionTime
    newest: RevisionTime


class MemberErase(msgspec.Struct, frozen=True):
    """One member's progress with an erase.

    `state`: "done" (none of the member's files hold the key any more), "pending" (some may), or "unreachable"
    (the member did not answer).
    """

    id: int
    name: str
    client_address: str
    state: Literal["done", "pending", "unreachable"]


class RangeResult(_Aged, frozen=True):
    """The pairs of a range, in key order unless sorted otherwise. Iterable, and has a length.

    `more`: whether a `limit` has left pairs out; `next_start` is where the next page begins. `count`: the
    number of keys in the whole range. `revision`: the store's revision at the time of the read. `by_key`:
    whether the pairs are in ascending key order, which paging needs. `staleness_ms`: the maximum age of the
    pairs, as in `KeyValue`.
    """

    kvs: tuple[KeyValue, ...]
    more: bool
    count: int
    revision: int
    by_key: bool = True

    @property
    def next_start(self) -> bytes | None:
        """The `start` of the next page: the first key after the last one returned. None: this is the last
        page.

        Raises `InvalidArgumentError` if there are more pairs but this page is not in ascending key order:
        then the remaining pairs can have any key.
        """
        if not self.more or not self.kvs:
            return None
        if not self.by_key:
            raise InvalidArgumentError(
                "a range that is sorted otherwise than by ascending keys has no next page; raise its limit,"
                " or read its pages unsorted",
                field="sort",
            )
        return self.kvs[-1].key + b"\x00"

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)

    def __len__(self) -> int:
        return len(self.kvs)


Response = PutResult | KeyValue | None | RangeResult | DeleteResult
"""The result of one operation in a transaction: of a put, a get (None: no such key), a range or a delete."""


class TxnResult(msgspec.Struct, frozen=True):
    """The result of a transaction. It is true if it has `succeeded`. Iterating or indexing it gives its
    `responses`.

    `succeeded`: True if all compares held and the `then` operations ran, False if the `otherwise` operations
    ran. `responses`: one for each operation that ran, in order. `revision`: the store's revision after the
    transaction.
    """

    revision: int
    succeeded: bool
    responses: tuple[Response, ...]

    def __iter__(self) -> Iterator[Response]:
        return iter(self.responses)

    def __len__(self) -> int:
        return len(self.responses)

    def __bool__(self) -> bool:
        return self.succeeded

    def __getitem__(self, position: int) -> Response:
        return self.responses[position]


class LeaseStatus(msgspec.Struct, frozen=True):
    """A lease as a node sees it. Times are in seconds.

    `remaining_s`: an estimate of the time left. 0: expired, and the leader will end it shortly. `key_count`:
    the number of attached keys. `keys`: the attached keys in order, if asked for (at most 3 MiB).
    """

    id: int
    ttl_s: float
    remaining_s: float
    key_count: int
    keys: tuple[bytes, ...] = ()


class MemberStatus(msgspec.Struct, frozen=True):
    """A member as recorded in the cluster's log. Addresses are host:port.

    `incarnation` grows each time the member is replaced by an empty node. `learner`: it receives the log but
    has no vote. `promote`: this learner gets a vote as soon as it has caught up.
    """

    id: int
    name: str
    peer_address: str
    client_address: str
    incarnation: int
    learner: bool
    promote: bool = False


class PeerProgress(msgspec.Struct, frozen=True):
    """The leader's view of another member. `lag_entries`: the log entries that the member has not confirmed.
    `lag_ms`: the age of the oldest of them. `round_trip_ms`: the shortest of the last few round trips to it;
    0: unknown.

    `visibility_lag_ms` is its lag: the time from a write's acknowledgement until the member shows it. It is
    the highest of the last 5 s; None: unknown. `heard`: it has answered the leader within the last election
    timeout.
    """

    id: int
    match_index: int
    next_index: int
    state: str
    recently_active: bool
    lag_entries: int = 0
    lag_ms: int = 0
    round_trip_ms: float = 0.0
    visibility_lag_ms: float | None = None
    heard: bool = False


class MemberList(msgspec.Struct, frozen=True):
    """The members of a cluster; iterable, with a length.

    `members`: includes every change acknowledged before the call. `leader_id`: the leader at that time; 0:
    unknown. `progress`: how far the other members are, if the leader answered. A member is `commit_index`
    minus its `match_index` log entries behind. `cluster_id`: the value for `cluster` in `raftstate.connect`.
    """

    members: tuple[MemberStatus, ...]
    leader_id: int
    commit_index: int
    progress: tuple[PeerProgress, ...] = ()
    cluster_id: int = 0

    def __iter__(self) -> Iterator[MemberStatus]:
        return iter(self.members)

    def __len__(self) -> int:
        return len(self.members)


class MemberAdded(msgspec.Struct, frozen=True):
    """An added member, which has to be started with empty data: `member` is its record, `members` lists all.

    `already`: it had been added before and has not joined yet. The other fields are settings that the new
    node must share with all others.
    """

    member: MemberStatus
    members: tuple[MemberStatus, ...]
    cluster_id: int
    heartbeat_ms: int
    election_timeout_ms: int
    history_retention_s: int
    already: bool = False


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a node. If `error` is set, the node did not answer, and only `endpoint` is valid.

    `birth` is the founding id: a random number from the cluster's first start, which tells clusters with the
    same `cluster_id` apart. `durable_applied_index` survives a power cut. `digest` is the same on all nodes
    that have the same `applied_index`. `compacted_revision` is the oldest revision for reads of the past and
    for watches. `watches` counts the watches that this node serves. `progress` is set on the leader only.
    `metrics_address` is host:port of the node's HTTP port, if it has one. `stream_port` is the port for the
    streams of this client. `checkpoint_age_ms`: the age of the oldest applied change that is in no durable
    checkpoint yet. `wall_clock_ms`: the node's time of day when it answered, in ms since 1970. `disk`: "ok",
    "slow" or "hung"; empty: unknown. `disk_wait_ms`: how long a slow or hung write takes.

    `erased_index`: everything erased up to this index is gone from the node's files. Erasing is complete when
    it has reached `last_erase_index`. `state_free_bytes`: the unused part of `state_bytes`. `rebuild`: why
    the node is rewriting its state files, if it is doing so. `snapshot`: "making", "sending", "receiving" or
    "verifying" while the node works on a snapshot. The fields that end in `_done_bytes` and `_total_bytes`
    say how far these two are.

    `clients`: about how many are connected. `clients_max`: how many the node's limit of open files allows.
    `client_memory_used_bytes`: how much of the setting `client_memory_bytes` they hold.
    `client_memory_refusals`: how many calls, batches and streams it has refused or closed at that limit.

    `via`: the node gave no answer at `endpoint`, so a node at this address has passed its status on, as
    behind a load balancer. `heartbeat_ms` and `election_timeout_ms` are its settings. `begins_alone`: it
    would begin a new cluster if it lost its disk. `short_of_space`: its disk or its quota is nearly full.
    `quota_bytes`: how much the state may use; 0: unknown. `stopping`: it was told to stop.

    `alarm_kinds` says for each of the `alarms` what it means for clients: "halted", "wrong_cluster" (the node
    refuses all clients), "no_reads", "no_space" (as the leader, it refuses writes), "little_space" (only puts
    and new leases) or "other".

    `recent_txns`: the transactions of all clients in the last 30 to 60 seconds. `recent_failed_txns`: those
    in which a compare has failed. `contended_key`: the key where most did, if your user may read it, and
    `contended_key_failures`: at least how many.

    `restricted`: your user may not see the details, so most numbers are 0. `user` and `rights`: who you are
    to this node, and what you may do. Both are empty while the cluster is open.
    """

    endpoint: str
    error: str = ""
    cluster_id: int = 0
    birth: int = 0
    node_id: int = 0
    name: str = ""
    version: str = ""
    role: str = ""
    term: int = 0
    leader_id: int = 0
    leader_silent_ms: int = 0
    revision: int = 0
    keys: int = 0
    applied_index: int = 0
    commit_index: int = 0
    durable_applied_index: int = 0
    first_log_index: int = 0
    last_log_index: int = 0
    last_log_term: int = 0
    digest: int = 0
    machine_version: int = 0
    log_bytes: int = 0
    state_bytes: int = 0
    sessions: int = 0
    compacted_revision: int = 0
    leases: int = 0
    watches: int = 0
    members: tuple[MemberStatus, ...] = ()
    progress: tuple[PeerProgress, ...] = ()
    alarms: tuple[str, ...] = ()
    alarm_kinds: tuple[str, ...] = ()
    incarnation: int = 0
    metrics_address: str = ""
    stream_port: int = 0
    checkpoint_age_ms: int = 0
    disk: str = ""
    disk_wait_ms: int = 0
    disk_free_bytes: int = 0
    log_map_bytes: int = 0
    state_map_bytes: int = 0
    quota_bytes: int = 0
    wall_clock_ms: int = 0
    last_erase_index: int = 0
    erased_index: int = 0
    state_free_bytes: int = 0
    rebuild: str = ""
    rebuild_done_bytes: int = 0
    rebuild_total_bytes: int = 0
    snapshot: str = ""
    snapshot_done_bytes: int = 0
    snapshot_total_bytes: int = 0
    scrub_age_ms: int = 0
    scrub_period_ms: int = 0
    clients: int = 0
    clients_max: int = 0
    client_memory_used_bytes: int = 0
    client_memory_bytes: int = 0
    client_memory_refusals: int = 0
    via: str = ""
    heartbeat_ms: int = 0
    election_timeout_ms: int = 0
    begins_alone: bool = False
    short_of_space: bool = False
    stopping: bool = False
    restricted: bool = False
    user: str = ""
    rights: tuple[RightStatus, ...] = ()
    recent_txns: int = 0
    recent_failed_txns: int = 0
    contended_key: bytes = b""
    contended_key_failures: int = 0
