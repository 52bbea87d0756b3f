"""Threads of LangGraph in `raftstate export` and `import`. Like `inspection`, this needs no LangGraph, and
runs nothing that a value names.

A message that many checkpoints share is written once, as a "thread value", and they refer to it by number.
So one edit changes it everywhere. Within values, an object with one of these keys is special:

    $langgraph.value     the number of a thread value
    $langgraph.object    an instance: the code of LangGraph's serializer, and its module, class and content
    $langgraph.bytes     a value that is not MessagePack, as the serializer has made it
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.msgpack import Ext
from typing_extensions import override

from raftstate.admin.export.checks import require_new
from raftstate.admin.export.lines import Count, Fields, Found, Line, Name, ObjectLine, Part, Wanted, named
from raftstate.admin.export.staging import BATCH_BYTES, Stamped, apply, sealed_for, stamp_fields
from raftstate.admin.export.times import Moment, Seconds
from raftstate.admin.export.values import Data
from raftstate.errors import InvalidArgumentError
from raftstate.integrations.langgraph import rows
from raftstate.integrations.langgraph.reading import Reader
from raftstate.integrations.langgraph.rows import Content, Namespace, Pointer, TaskWrites, Write
from raftstate.integrations.langgraph.transcript_rows import Segment, read_segment
from raftstate.integrations.langgraph.values import PLAIN, Tree, chunk_reference, grow, shrink
from raftstate.models.base import chain
from raftstate.models.base.change import Change, batches_with_last
from raftstate.models.base.names import map_in_batches, names
from raftstate.models.base.ownership import hash_key, owned
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.maintenance.langgraph_expiry import (
    HEAD,
    KIND,
    RUN,
    ThreadExpiry,
    delete_thread,
    run_keys,
)
from raftstate.protocol.operations import Delete, Put

_VALUE = "$langgraph.value"
_OBJECT = "$langgraph.object"
_BYTES = "$langgraph.bytes"
_NULL = b"null\x00"
_RAW = b"bytes\x00"


class ValueLine(Part, frozen=True, kw_only=True, tag="thread value"):
    """A value that later lines refer to."""

    namespace: str = ""
    number: Count
    value: Data


class TranscriptLine(Part, frozen=True, kw_only=True, tag="thread transcript"):
    """Entries of a transcript up to the position `last`, each an id and a message."""

    namespace: str = ""
    name: Name
    last: Count
    fork: Pointer | None = None
    entries: tuple[tuple[str, Data], ...]


class CheckpointLine(Part, frozen=True, kw_only=True, tag="thread checkpoint"):
    """A checkpoint. `values`: those of its channels. `checkpoint`: the rest of what LangGraph has stored."""

    namespace: str = ""
    id: Name
    parent: Name | None = None
    values: Data
    transcripts: dict[str, Pointer] = msgspec.field(default_factory=dict)
    metadata: Data
    checkpoint: Data


class WriteFields(Fields, frozen=True, kw_only=True):
    """What a task has written to a channel."""

    number: int
    channel: str
    value: Data


class TaskLine(Part, frozen=True, kw_only=True, tag="thread task"):
    """What a task has written after a checkpoint."""

    namespace: str = ""
    checkpoint: Name
    id: Name
    path: str = ""
    writes: tuple[WriteFields, ...]


ThreadPart = ValueLine | TranscriptLine | CheckpointLine | TaskLine


class ThreadLine(ObjectLine, frozen=True, kw_only=True, tag="thread"):
    """A thread. `newest`: the id of the newest checkpoint of each namespace. `runs`: hashes of run ids."""

    PARTS = ValueLine, TranscriptLine, CheckpointLine, TaskLine

    name: str
    owner: Name | None = None
    newest: dict[str, Name]
    runs: tuple[bytes, ...] = ()
    keep: Seconds | None = None
    expires_at: Moment | None = None

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        if wanted.owner is not None and store.encryption is None:
            return  # only encrypted threads have owners
        async for name, found in map_in_batches(
            named(wanted, names(store, KIND)), lambda name: _find_thread(store, name)
        ):
            if found is None or wanted.owner not in (None, found.owner):
                continue
            heads = {unpack(row.key)[3:]: row.value async for row in scan(store, *rows.span(name, HEAD))}
            newest = {
                str(namespace[0]): rows.newest_in(id, name)
                for namespace, id in heads.items()
                if len(namespace) == 1
            }
            runs: list[Any] = [unpack(row.key)[-1] async for row in scan(store, *rows.span(name, RUN))]
            expiry = ThreadExpiry(store, name)
            await expiry.refresh(None)
            yield cls(
                name=name,
                owner=found.owner,
                newest=newest,
                runs=tuple(runs),
                **stamp_fields(expiry.seen, store),
            )
            async for part in _export_parts(store, name):
                yield part

    @override
    def check(self, parts: Iterable[ThreadPart], store: Store) -> None:
        encoder = _Encoder(self.name, b"")
        keys = set[bytes]()
        for part in parts:
            key, _ = encoder.row(part)
            identity = b"%d" % part.number if isinstance(part, ValueLine) else key
            require_new(keys, identity, f"this {part.kind()}")
        for namespace, id in self.newest.items():
            if rows.namespace_of(self.name, namespace).checkpoint_key(id) not in keys:
                raise InvalidArgumentError(f'"newest" names the checkpoint {id!r:.80}, which has no line')

    @override
    async def find(self, store: Store) -> Found | None:
        return await _find_thread(store, self.name)

    @override
    async def write(self, parts: Iterable[ThreadPart], store: Store, *, replaces: bool) -> bool:
        """A store without encryption can't keep the owner."""
        expiry = ThreadExpiry(store, self.name)
        if replaces:
            await delete_thread(store, self.name)
        await expiry.clear(None)
        owner = await sealed_for(store, self.owner)
        thread_store = owned(store, rows.span(self.name), owner, what=self.label)
        staged = Stamped(thread_store, (KIND, self.name), self.name)
        encoder = _Encoder(self.name, await hash_key(thread_store))
        # The index finds the owner in the head.
        heads = {
            Namespace(self.name, namespace).head_key(): id.encode() for namespace, id in self.newest.items()
        }
        await staged.begin(expiry, *(Put(key, heads.pop(key)) for key in sorted(heads)[:1]))
        for batch, _ in batches_with_last(parts, 50, BATCH_BYTES, lambda part: len(encoder.row(part)[1])):
            found = {each.key: each for part in batch for each in await encoder.operations(part)}
            await apply(staged.store, Change((), tuple(found.values())))
        last_rows = [*heads.items(), *((key, b"") for run in self.runs for key in run_keys(run, self.name))]
        for pairs, _ in batches_with_last(last_rows, 100, BATCH_BYTES, lambda _: 0):
            await apply(staged.store, Change((), tuple(Put(*pair) for pair in pairs)))
        await staged.finish(expiry, self)
        return True


async def _find_thread(store: Store, name: str) -> Found | None:
    first = await store.range(*rows.span(rows.namespace_of(name, "").thread), limit=1, skip_count=True)
    if not first.kvs or await ThreadExpiry(store, name).has_expired(None):
        return None
    return Found(str(first.kvs[0].owner) if first.kvs[0].owner else None)


async def _export_parts(store: Store, name: str) -> AsyncIterator[Part]:
    numbers: dict[tuple[str, bytes], int] = {}
    async for row in scan(store, *rows.span(name, rows.CHUNK)):
        namespace = _namespace_in(row.key)
        number = len(numbers) + 1
        numbers[namespace, rows.chunk_name(row)] = number
        value = Data(codec.encode(_leaf_to_plain(grow(row.value))))
        yield ValueLine(of=name, namespace=namespace, number=number, value=value)

    def to_data(namespace: str, tree: Tree) -> Data:
        return Data(codec.encode(_tree_to_plain(tree, lambda chunk: numbers[namespace, chunk])))

    async for row in scan(store, *rows.span(name, rows.TRANSCRIPT)):
        namespace = _namespace_in(row.key)
        last = unpack(row.key)[-1]
        part, _ = read_segment(row)
        entries = tuple((id, to_data(namespace, tree)) for id, tree in part.entries)
        common: dict[str, Any] = {"of": name, "namespace": namespace, "last": last}
        yield TranscriptLine(name=rows.transcript_name(row), fork=part.fork, entries=entries, **common)
    reader = Reader(store)
    for (_, namespace), links in (await reader.links(name)).items():
        for id in reversed(links):
            loaded = await reader.read(Namespace(name, namespace), id, links)
            assert loaded is not None  # it is in `links`
            content = rows.content_of(loaded)

            yield CheckpointLine(
                of=name,
                namespace=namespace,
                id=id,
                parent=links[id].parent,
                transcripts=content.transcripts,
                values=to_data(namespace, content.values),
                metadata=to_data(namespace, content.metadata),
                checkpoint=to_data(namespace, content.checkpoint),
            )
    async for row in scan(store, *rows.span(name, rows.WRITE)):
        namespace = _namespace_in(row.key)
        task, stored = rows.read_writes(row)
        writes = tuple(
            WriteFields(number=each.number, channel=each.channel, value=to_data(namespace, each.value))
            for each in stored.writes
        )
        after = rows.written_after(row)
        yield TaskLine(
            of=name, namespace=namespace, checkpoint=after, id=task, path=stored.path, writes=writes
        )


def _namespace_in(key: bytes) -> str:
    return str(unpack(key)[3])


# ---- from trees to plain data


def _tree_to_plain(tree: Tree, number_of: Callable[[bytes], int]) -> Any:
    if isinstance(tree, Ext):
        return {_VALUE: number_of(bytes(tree.data))}
    if isinstance(tree, dict):
        return {key: _tree_to_plain(item, number_of) for key, item in tree.items()}
    if isinstance(tree, list):
        return [_tree_to_plain(item, number_of) for item in tree]
    return _leaf_to_plain(tree)


def _leaf_to_plain(leaf: bytes) -> Any:
    """Return a serialized value as plain data if that gives the same bytes again, and else as these bytes."""
    if leaf == _NULL or leaf.startswith(_RAW):
        return None if leaf == _NULL else leaf.removeprefix(_RAW)
    with suppress(ValueError, TypeError, OverflowError, RecursionError, msgspec.DecodeError):
        value = codec.decode(codec.encode(_decode(leaf[1:]))) if leaf.startswith(b"\x00") else None
        if _plain_to_leaf(value) == leaf:
            return value
    return {_BYTES: leaf}


def _decode(raw: bytes | memoryview) -> Any:
    return msgspec.msgpack.decode(raw, ext_hook=lambda code, content: {_OBJECT: [code, _decode(content)]})


# ---- and back


def _has_tag(value: Any, tag: str) -> bool:
    return isinstance(value, dict) and [*value] == [tag]


def _plain_to_leaf(value: Any) -> bytes:
    if _has_tag(value, _BYTES):
        leaf = value[_BYTES]
        if not isinstance(leaf, bytes) or b"\x00" not in leaf:
            raise InvalidArgumentError(f"{_BYTES} is damaged; it can't be edited")
        return leaf
    if value is None or isinstance(value, bytes):
        return _NULL if value is None else _RAW + value
    return b"\x00" + msgspec.msgpack.encode(_restore_objects(value))


def _restore_objects(value: Any) -> Any:
    if _has_tag(value, _OBJECT):
        match value[_OBJECT]:
            case [int(code), content] if 0 <= code < 128:
                return Ext(code, msgspec.msgpack.encode(_restore_objects(content)))
        raise InvalidArgumentError(f"{_OBJECT} must be [code, content], got {value[_OBJECT]!r:.80}")
    if _has_tag(value, _VALUE) or _has_tag(value, _BYTES):
        raise InvalidArgumentError(f"{next(iter(value))} can't stand within another value")
    if isinstance(value, dict):
        return {key: _restore_objects(item) for key, item in value.items()}
    return [_restore_objects(item) for item in value] if isinstance(value, list) else value


class _Encoder:
    """Makes the rows of a thread's parts, in their order. `secret`: see `values.Splitter`."""

    def __init__(self, thread: str, secret: bytes) -> None:
        self._thread = thread
        self._secret = secret
        self._chunks: dict[tuple[str, int], Ext] = {}
        self._last: dict[tuple[Namespace, str | None], chain.Loaded] = {}  # only the previous checkpoint

    def row(self, part: ThreadPart) -> tuple[bytes, bytes]:
        """Return the key and the value of a part, or a checkpoint's content. Raises InvalidArgumentError."""
        namespace = rows.namespace_of(self._thread, part.namespace)
        match part:
            case ValueLine():
                leaf = _plain_to_leaf(codec.decode(part.value.raw))
                reference = chunk_reference(leaf, self._secret)
                self._chunks[part.namespace, part.number] = reference
                return namespace.chunk_key(bytes(reference.data)), shrink(leaf)
            case TranscriptLine():
                entries = tuple(
                    (id, self._item(namespace, codec.decode(value.raw))) for id, value in part.entries
                )
                row = rows.write_row(Segment(part.fork, entries), "this transcript")
                return namespace.transcript_key(part.name, part.last), row
            case CheckpointLine():
                namespace.checkpoint_key(part.parent or part.id)
                frame = _plain_to_leaf(codec.decode(part.checkpoint.raw))
                metadata = _plain_to_leaf(codec.decode(part.metadata.raw))
                values = self._tree(namespace, codec.decode(part.values.raw))
                content = Content(frame, metadata, values, part.transcripts)
                return namespace.checkpoint_key(part.id), msgspec.msgpack.encode(content)
            case TaskLine():
                writes = tuple(
                    Write(each.number, each.channel, self._tree(namespace, codec.decode(each.value.raw)))
                    for each in part.writes
                )
                row = rows.write_row(TaskWrites(part.path, writes), "what this task wrote")
                return namespace.write_key(part.checkpoint, part.id), row

    async def operations(self, part: ThreadPart) -> list[Put | Delete]:
        """Return the operations that store a part."""
        key, value = self.row(part)
        if not isinstance(part, CheckpointLine):
            return [Put(key, value)]
        namespace = Namespace(self._thread, part.namespace)
        packed = await rows.pack_checkpoint(
            namespace, part.id, part.parent, value, self._last.get((namespace, part.parent))
        )
        self._last = {(namespace, part.id): packed}
        # Deleting the thread has left a row that forbids continuing from its newest checkpoint.
        return [Put(key, rows.write_checkpoint(packed.chain[-1])), Delete(namespace.ended_key(part.id))]

    def _tree(self, namespace: Namespace, value: Any) -> Tree:
        """Return a tree as `values.pack_tree` makes it."""
        if isinstance(value, list) and not all(isinstance(item, PLAIN) for item in value):
            return [self._item(namespace, item) for item in value]
        is_special = any(_has_tag(value, tag) for tag in (_VALUE, _OBJECT, _BYTES))
        if isinstance(value, dict) and not is_special and all(isinstance(key, str) for key in value):
            return {key: self._tree(namespace, item) for key, item in value.items()}
        return self._item(namespace, value)

    def _item(self, namespace: Namespace, value: Any) -> Tree:
        if not _has_tag(value, _VALUE):
            return _plain_to_leaf(value)
        number = value[_VALUE]
        if not isinstance(number, int) or (namespace.name, number) not in self._chunks:
            raise InvalidArgumentError(f"no thread value above this line has the number {number!r:.80}")
        return self._chunks[namespace.name, number]
