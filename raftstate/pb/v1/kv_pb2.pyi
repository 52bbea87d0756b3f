from raftstate.pb.v1 import common_pb2 as _common_pb2
from raftstate.pb.v1 import txn_pb2 as _txn_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WriteContext(_message.Message):
    __slots__ = ("cluster_id", "session", "serial", "floor")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    session: _common_pb2.SessionId
    serial: int
    floor: int
    def __init__(self, cluster_id: _Optional[int] = ..., session: _Optional[_Union[_common_pb2.SessionId, _Mapping]] = ..., serial: _Optional[int] = ..., floor: _Optional[int] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("key", "value", "prev_kv", "context", "lease", "needs")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    PREV_KV_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    prev_kv: bool
    context: WriteContext
    lease: int
    needs: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., prev_kv: _Optional[bool] = ..., context: _Optional[_Union[WriteContext, _Mapping]] = ..., lease: _Optional[int] = ..., needs: _Optional[bytes] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("header", "prev_kv")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PREV_KV_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    prev_kv: _common_pb2.KeyValue
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., prev_kv: _Optional[_Union[_common_pb2.KeyValue, _Mapping]] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "consistency", "max_staleness_ms", "revision", "min_applied_index", "fail_if_stale")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MIN_APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FAIL_IF_STALE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    consistency: _common_pb2.Consistency
    max_staleness_ms: int
    revision: int
    min_applied_index: int
    fail_if_stale: bool
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[_Union[_common_pb2.Consistency, str]] = ..., max_staleness_ms: _Optional[int] = ..., revision: _Optional[int] = ..., min_applied_index: _Optional[int] = ..., fail_if_stale: _Optional[bool] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("header", "kv")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KV_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    kv: _common_pb2.KeyValue
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., kv: _Optional[_Union[_common_pb2.KeyValue, _Mapping]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "range_end", "prev_kv", "context")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    PREV_KV_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    prev_kv: bool
    context: WriteContext
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., prev_kv: _Optional[bool] = ..., context: _Optional[_Union[WriteContext, _Mapping]] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("header", "deleted", "prev_kvs")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    PREV_KVS_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    deleted: int
    prev_kvs: _containers.RepeatedCompositeFieldContainer[_common_pb2.KeyValue]
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., deleted: _Optional[int] = ..., prev_kvs: _Optional[_Iterable[_Union[_common_pb2.KeyValue, _Mapping]]] = ...) -> None: ...

class RangeRequest(_message.Message):
    __slots__ = ("key", "range_end", "limit", "consistency", "max_staleness_ms", "keys_only", "count_only", "revision", "min_applied_index", "sort_order", "sort_target", "skip_count", "fail_if_stale")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MIN_APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    SORT_ORDER_FIELD_NUMBER: _ClassVar[int]
    SORT_TARGET_FIELD_NUMBER: _ClassVar[int]
    SKIP_COUNT_FIELD_NUMBER: _ClassVar[int]
    FAIL_IF_STALE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    limit: int
    consistency: _common_pb2.Consistency
    max_staleness_ms: int
    keys_only: bool
    count_only: bool
    revision: int
    min_applied_index: int
    sort_order: _txn_pb2.SortOrder
    sort_target: _txn_pb2.SortTarget
    skip_count: bool
    fail_if_stale: bool
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., limit: _Optional[int] = ..., consistency: _Optional[_Union[_common_pb2.Consistency, str]] = ..., max_staleness_ms: _Optional[int] = ..., keys_only: _Optional[bool] = ..., count_only: _Optional[bool] = ..., revision: _Optional[int] = ..., min_applied_index: _Optional[int] = ..., sort_order: _Optional[_Union[_txn_pb2.SortOrder, str]] = ..., sort_target: _Optional[_Union[_txn_pb2.SortTarget, str]] = ..., skip_count: _Optional[bool] = ..., fail_if_stale: _Optional[bool] = ...) -> None: ...

class RangeResponse(_message.Message):
    __slots__ = ("header", "kvs", "more", "count")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KVS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    kvs: _containers.RepeatedCompositeFieldContainer[_common_pb2.KeyValue]
    more: bool
    count: int
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., kvs: _Optional[_Iterable[_Union[_common_pb2.KeyValue, _Mapping]]] = ..., more: _Optional[bool] = ..., count: _Optional[int] = ...) -> None: ...

class ReadBatch(_message.Message):
    __slots__ = ("timeout_ms", "confirm_ms", "reads")
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_MS_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    timeout_ms: int
    confirm_ms: int
    reads: _containers.RepeatedCompositeFieldContainer[ReadCommand]
    def __init__(self, timeout_ms: _Optional[int] = ..., confirm_ms: _Optional[int] = ..., reads: _Optional[_Iterable[_Union[ReadCommand, _Mapping]]] = ...) -> None: ...

class ReadCommand(_message.Message):
    __slots__ = ("serial", "get", "range")
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    serial: int
    get: GetRequest
    range: RangeRequest
    def __init__(self, serial: _Optional[int] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., range: _Optional[_Union[RangeRequest, _Mapping]] = ...) -> None: ...

class ReadReply(_message.Message):
    __slots__ = ("answers",)
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedCompositeFieldContainer[ReadAnswer]
    def __init__(self, answers: _Optional[_Iterable[_Union[ReadAnswer, _Mapping]]] = ...) -> None: ...

class ReadAnswer(_message.Message):
    __slots__ = ("serial", "get", "range", "error")
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    serial: int
    get: GetResponse
    range: RangeResponse
    error: _common_pb2.Error
    def __init__(self, serial: _Optional[int] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., range: _Optional[_Union[RangeResponse, _Mapping]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ("txn", "context")
    TXN_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    txn: _txn_pb2.TxnCommand
    context: WriteContext
    def __init__(self, txn: _Optional[_Union[_txn_pb2.TxnCommand, _Mapping]] = ..., context: _Optional[_Union[WriteContext, _Mapping]] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ("header", "result")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    result: _txn_pb2.TxnResult
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., result: _Optional[_Union[_txn_pb2.TxnResult, _Mapping]] = ...) -> None: ...

class CompactRequest(_message.Message):
    __slots__ = ("revision", "context")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    revision: int
    context: WriteContext
    def __init__(self, revision: _Optional[int] = ..., context: _Optional[_Union[WriteContext, _Mapping]] = ...) -> None: ...

class CompactResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class EraseRequest(_message.Message):
    __slots__ = ("key", "context", "keep_other_history")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    KEEP_OTHER_HISTORY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    context: WriteContext
    keep_other_history: bool
    def __init__(self, key: _Optional[bytes] = ..., context: _Optional[_Union[WriteContext, _Mapping]] = ..., keep_other_history: _Optional[bool] = ...) -> None: ...

class EraseResponse(_message.Message):
    __slots__ = ("header", "deleted")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    deleted: int
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., deleted: _Optional[int] = ...) -> None: ...

class RevisionAtRequest(_message.Message):
    __slots__ = ("time_ms", "consistency", "max_staleness_ms")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    consistency: _common_pb2.Consistency
    max_staleness_ms: int
    def __init__(self, time_ms: _Optional[int] = ..., consistency: _Optional[_Union[_common_pb2.Consistency, str]] = ..., max_staleness_ms: _Optional[int] = ...) -> None: ...

class RevisionTime(_message.Message):
    __slots__ = ("revision", "time_ms")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    time_ms: int
    def __init__(self, revision: _Optional[int] = ..., time_ms: _Optional[int] = ...) -> None: ...

class RevisionAtResponse(_message.Message):
    __slots__ = ("header", "found", "next", "oldest", "newest")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    found: RevisionTime
    next: RevisionTime
    oldest: RevisionTime
    newest: RevisionTime
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., found: _Optional[_Union[RevisionTime, _Mapping]] = ..., next: _Optional[_Union[RevisionTime, _Mapping]] = ..., oldest: _Optional[_Union[RevisionTime, _Mapping]] = ..., newest: _Optional[_Union[RevisionTime, _Mapping]] = ...) -> None: ...
