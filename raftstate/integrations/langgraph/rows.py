"""How threads of LangGraph are stored.

    ("graph", thread, "c", namespace, id)          a checkpoint: parent, metadata, content
    ("graph", thread, "head", namespace)           the id of the one that was stored last
    ("graph", thread, "head", namespace, "worker") who stored something last, if there are delta channels
    ("graph", thread, "p", namespace, name)        a chunk that values share, see `values`
    ("graph", thread, "run", id)                   a run of LangGraph that stored checkpoints here
    ("graph", thread, "t", namespace, name, last)  messages, see `transcripts`
    ("graph", thread, "w", namespace, id, task)    what a task wrote after a checkpoint
    ("graph", thread, "written")                   how long it is kept, see `base.ttl`
    ("langgraph-ended", digest)                    refuses late runs, see `maintenance.langgraph_markers`
    ("langgraph-index", ...)                       lists threads by time, owner and deadline, see `base.index`
    ("langgraph-run", id, thread)                  the threads of a run

Ids are stored in keys so that the newest comes first. A checkpoint is stored as the difference to an earlier
one, as in workflows.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any, NamedTuple, cast
from uuid import UUID

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.integrations.langgraph.values import FRAME, Tree, grow, shrink
from raftstate.models.base.chain import Link, Loaded, checksum
from raftstate.models.base.chain import pack as pack_state
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import Element, pack, prefix_range, span_behind, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.maintenance.langgraph_expiry import HEAD, KIND, RUNS, time_in
from raftstate.models.maintenance.langgraph_markers import digest, ended_key
from raftstate.models.workflow.checkpoints import ROW_BYTES_MAX

# Kinds of a thread's rows. The names are short because many keys contain them.
CHECKPOINT = "c"
CHUNK = "p"
TRANSCRIPT = "t"
WRITE = "w"

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_INVERSES = bytes(reversed(range(256)))
_WORKER = pack(("worker",))
_MICROSECOND = timedelta(microseconds=1)
_NAMES_BYTES_MAX = 360
"""Limit for the names in a key. A key has 480 bytes, which include the ids of a checkpoint and a task."""
_ID_BYTES_MAX = 40
Pointer = tuple[str, int]
"""A transcript, and how many of its entries a checkpoint has."""


class Namespace(NamedTuple):
    """One namespace of a thread. The name "" belongs to the graph itself, and others to its subgraphs."""

    thread: str
    name: str

    def checkpoint_key(self, checkpoint_id: str) -> bytes:
        """Return the key of a checkpoint."""
        return _prefix(self, CHECKPOINT, checkpoint_id)

    def head_key(self) -> bytes:
        """Return the key that holds the id of the newest checkpoint."""
        return _prefix(self, HEAD)

    def worker_key(self) -> bytes:
        """Return the key that holds the name of the worker that stored something last."""
        return _prefix(self, HEAD) + _WORKER

    def head_span(self) -> tuple[bytes, bytes]:
        """Return the range [start, end) of the two keys above."""
        return self.head_key(), span_behind(self.head_key())[1]

    def write_key(self, checkpoint_id: str, task: str) -> bytes:
        """Return the key of what a task wrote."""
        return _prefix(self, WRITE, checkpoint_id) + pack((_pack_id(task),))

    def chunk_key(self, name: bytes) -> bytes:
        """Return the key of a chunk."""
        return _prefix(self, CHUNK) + pack((name,))

    def writes_span(self, checkpoint_id: str) -> tuple[bytes, bytes]:
        """Return the range [start, end) of everything that tasks wrote after a checkpoint."""
        return span_behind(_prefix(self, WRITE, checkpoint_id))

    def ended_key(self, checkpoint_id: str) -> bytes:
        """Return the key whose presence forbids to store anything after a checkpoint."""
        return ended_key(*self, checkpoint_id)

    def transcript_key(self, name: str, last: int) -> bytes:
        """Return the key of entries of a transcript, up to the last of them."""
        return pack((KIND, self.thread, TRANSCRIPT, self.name, _pack_id(name), last))

    def transcript_span(self, name: str) -> tuple[bytes, bytes]:
        """Return [start, end) of all entries of a transcript."""
        return prefix_range((KIND, self.thread, TRANSCRIPT, self.name, _pack_id(name)))


@lru_cache(maxsize=1_024)
def _prefix(namespace: Namespace, kind: str, *checkpoint_id: str) -> bytes:
    """Return the prefix of the keys of a kind. It is cached: a turn needs the same few about fifty times."""
    return pack((KIND, namespace.thread, kind, namespace.name, *map(_pack_descending, checkpoint_id)))


def namespace_of(thread: object, namespace: object) -> Namespace:
    """Return a namespace. Raises InvalidArgumentError if its names don't fit a key."""
    ns = Namespace(str(thread), str(namespace))
    try:
        size = sum(len(name.encode()) for name in ns)
    except UnicodeEncodeError as error:
        raise InvalidArgumentError(
            f"thread_id must be valid Unicode, got {ns.thread!r:.80}", field="thread_id"
        ) from error
    if size > _NAMES_BYTES_MAX:
        raise InvalidArgumentError(
            f"thread_id and checkpoint_ns may have {_NAMES_BYTES_MAX} bytes together, got {size};"
            " use a shorter thread_id, or nest fewer subgraphs",
            field="thread_id",
        )
    return ns


def run_span(run: Element) -> tuple[bytes, bytes]:
    """Return the range [start, end) of the keys that list the threads of a run, by its digest."""
    return prefix_range((RUNS, run))


def run_digest(run: str) -> bytes:
    """Return a run's id as it is stored in keys. It is hashed, since programs choose ids of any length."""
    return digest(run.encode(errors="surrogatepass"))


def span(thread: str | None = None, *more: Element) -> tuple[bytes, bytes]:
    """Return [start, end) of a thread's rows, or of those of a kind; None: of all threads."""
    return prefix_range((KIND,) if thread is None else (KIND, thread, *more))


class CheckpointRow(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a checkpoint's row: the fields of its `Link`, in fewer bytes. `base` b"": the parent."""

    parent: Any
    base: Any
    position: int
    size: int
    checksum: bytes
    payload: bytes


def write_checkpoint(link: Link) -> bytes:
    """Return the value of a checkpoint's row. Raises InvalidArgumentError if it is too large."""
    parent, base = (None if each is None else _pack_id(each) for each in (link.parent, link.base))
    base = b"" if base is not None and base == parent else base
    payload = link.payload.removeprefix(FRAME)
    row = CheckpointRow(parent, base, link.position, link.size, link.checksum, payload)
    value = msgspec.msgpack.encode(row)
    _check_size(len(value), "a checkpoint", "checkpoint")
    return value


async def pack_checkpoint(
    namespace: Namespace, checkpoint_id: str, parent: str | None, state: bytes, last: Loaded | None
) -> Loaded:
    """Pack a checkpoint's encoded content: as a difference to `last` or to one of its bases, or whole."""
    packed = await pack_state(state, last)
    size = len(state)
    state_sum = checksum(state)
    link = Link(
        checkpoint_id, namespace.thread, parent, packed.base, packed.position, size, state_sum, packed.payload
    )
    return Loaded(state, (*packed.chain, link), whole_size=packed.whole_size)


def newest_in(head: bytes, thread: str) -> str:
    """Return the checkpoint's id in the value of a head. Raises DataLossError."""
    try:
        return head.decode()
    except UnicodeDecodeError:
        raise DataLossError(f"the head of thread {thread!r:.80} is damaged") from None


def checkpoint_of(row: Row) -> tuple[Namespace, str]:
    """Return the namespace and id of a checkpoint, from its key."""
    _, thread, _, namespace, element = unpack(row.key)
    return Namespace(cast(str, thread), cast(str, namespace)), _unpack_descending(element)


def read_checkpoint(row: Row) -> tuple[Namespace, Link]:
    """Return a checkpoint and its namespace. Raises DataLossError."""
    namespace, checkpoint_id = checkpoint_of(row)
    try:
        found = msgspec.msgpack.decode(row.value, type=CheckpointRow)
        parent = None if found.parent is None else _unpack_id(found.parent)
        base = None
        if found.base is not None:
            base = parent if found.base == b"" else _unpack_id(found.base)
    except (msgspec.DecodeError, ValueError) as error:
        raise DataLossError(
            f"checkpoint {checkpoint_id} of {namespace.thread!r} is not readable: {error}"
        ) from error
    payload = FRAME + found.payload
    return namespace, Link(
        checkpoint_id, namespace.thread, parent, base, found.position, found.size, found.checksum, payload
    )


def pack_time(checkpoint_id: str, time: Any) -> Any:
    """Return when a checkpoint was made as microseconds since the time that its id has.

    LangGraph makes id and time together, so the difference is small. A time that would lose precision stays
    as it is.
    """
    with suppress(ValueError, TypeError, OverflowError):
        offset = (datetime.fromisoformat(time) - time_in(checkpoint_id)) // _MICROSECOND
        if unpack_time(checkpoint_id, offset) == time:
            return offset
    return time


def unpack_time(checkpoint_id: str, time: Any) -> Any:
    """Return what was given to `pack_time`."""
    return (time_in(checkpoint_id) + time * _MICROSECOND).isoformat() if isinstance(time, int) else time


class Write(NamedTuple):
    """A value that a task wrote to a channel. `number` distinguishes the values of one task."""

    number: int
    channel: str
    value: Tree


class TaskWrites(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The value of a row of writes. `path`: the task's path in its graph."""

    path: str
    writes: tuple[Write, ...]


class Content(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The content of a checkpoint. `checkpoint`: without the values of its channels. These are `values` and
    `transcripts`.
    """

    checkpoint: bytes
    metadata: bytes
    values: Tree
    transcripts: dict[str, Pointer] = {}


class CheckpointEntry(NamedTuple):
    """A checkpoint with all that belongs to it.

    Attributes:
        namespace: its thread and namespace.
        id: of the checkpoint.
        parent: id of the one before it; None: it is the first.
        content: without names of chunks.
        writes: (task, path, write), in the order in which the graph applies them.
        head: id of the newest checkpoint of its namespace when this one was read.
        turn: revision of the namespace's "worker" row at that time; 0: there was none.
    """

    namespace: Namespace
    id: str
    parent: str | None
    content: Content
    writes: list[tuple[str, str, Write]]
    head: str | None
    turn: int


def content_of(loaded: Loaded) -> Content:
    """Return the content of a checkpoint. Raises DataLossError."""
    return decode_row(loaded.state, Content, f"checkpoint {loaded.id}")


def transcript_name(row: Row) -> str:
    """Return the transcript that a row belongs to."""
    return _unpack_id(unpack(row.key)[-2])


def chunk_name(row: Row) -> bytes:
    """Return the name of a chunk."""
    return cast(bytes, unpack(row.key)[-1])


def write_row(content: msgspec.Struct, what: str, chunks_bytes: int = 0) -> bytes:
    """Return the value of a row. Raises InvalidArgumentError when that is too large.

    Args:
        content: the struct to encode.
        what: describes it in the error message.
        chunks_bytes: the size of its chunks that are stored in the same transaction.
    """
    value = shrink(msgspec.msgpack.encode(content))
    _check_size(len(value) + chunks_bytes, what, "writes")
    return value


def _check_size(size_bytes: int, what: str, field: str) -> None:
    if size_bytes > ROW_BYTES_MAX:
        raise InvalidArgumentError(
            f"{what} takes {size_bytes:,} bytes compressed, the limit is {ROW_BYTES_MAX:,}; keep large data"
            " elsewhere and its address in the state",
            field=field,
        )


def read_writes(row: Row) -> tuple[str, TaskWrites]:
    """Return a task and what it wrote. Raises DataLossError."""
    *_, task = unpack(row.key)
    return _unpack_id(task), decode_row(grow(row.value), TaskWrites, f"what task {task!r} wrote")


def written_after(row: Row) -> str:
    """Return the checkpoint after which a task wrote the content of a row."""
    return _unpack_descending(unpack(row.key)[-2])


@lru_cache(maxsize=256)
def _pack_id(name: str) -> Element:
    """Return an id as it is stored in rows. Nearly all ids are UUIDs, which take 16 bytes."""
    if _UUID.fullmatch(name):
        return bytes.fromhex(name.replace("-", ""))
    if not 0 < len(name.encode(errors="surrogatepass")) <= _ID_BYTES_MAX:
        raise InvalidArgumentError(
            f"an id must have 1 to {_ID_BYTES_MAX} bytes, got {name!r:.80}", field="id"
        )
    return name


def _unpack_id(element: Any) -> str:
    return element if isinstance(element, str) else str(UUID(bytes=element))


def _pack_descending(checkpoint_id: str) -> Element:
    """Return an id in a form that sorts in reverse order: ids grow with time, and the newest must come
    first.
    """
    short = _pack_id(checkpoint_id)
    if isinstance(short, bytes):
        return _invert(short)
    return (_invert(checkpoint_id.encode()) + b"\xff",)


def _unpack_descending(element: Any) -> str:
    if isinstance(element, bytes):
        return _unpack_id(_invert(element))
    return _invert(element[0][:-1]).decode()


def _invert(raw: bytes) -> bytes:
    return raw.translate(_INVERSES)
