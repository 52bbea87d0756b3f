"""Lets the writes of a LangGraph task share a commit with the checkpoint that follows them.

LangGraph stores a task's writes in the background, and a moment later the checkpoint that they lead to. So
the writes wait for that checkpoint, and its transaction stores both. Their call returns only then. If no
checkpoint comes, or it is refused, they are stored alone.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import msgspec

from raftstate.integrations.langgraph.rows import Namespace, TaskWrites, Write, write_row
from raftstate.integrations.langgraph.turns import Worker
from raftstate.integrations.langgraph.values import TXN_BYTES, Splitter, shrink
from raftstate.protocol.operations import Put

NO_TASK = "00000000-0000-0000-0000-000000000000"
"""LangGraph's task id for what comes from outside a graph. It stores such writes again, with the new ones."""
WAIT_S = 0.005
"""Writes wait until their namespace has stored no checkpoint for this long."""
_WAITING_BYTES_MAX = 256 << 10
"""Larger writes could make the checkpoint's transaction too large."""
_NAMESPACES_MAX = 1_000
_STEPS_MAX = 16

Within = Sequence[tuple[Namespace, str]]
"""Checkpoints of the graphs around a subgraph."""
Step = tuple[str | None, Worker | None]
"""A checkpoint, and the worker that runs the tasks after it."""


class Written(NamedTuple):
    """The writes of one task after a checkpoint.

    Attributes:
        namespace: of the checkpoint.
        id: of the checkpoint.
        within: checkpoints of the graphs that contain this one; these must not have ended.
        task: id of the task.
        new: its writes.
        worker: the run that the task belongs to; None: there is none, so `Turn` is not checked.
        owner: of a new thread.
    """

    namespace: Namespace
    id: str
    within: Within
    task: str
    new: TaskWrites
    worker: Worker | None
    owner: str | None = None

    @property
    def key(self) -> bytes:
        """The key of the task's row. Raises InvalidArgumentError."""
        return self.namespace.write_key(self.id, self.task)

    def puts(self, stored: TaskWrites | None, secret: bytes, known: Container[bytes] = ()) -> list[Put]:
        """Return the task's row and its chunks. Raises InvalidArgumentError.

        `stored`: the row's content so far. `secret`, `known`: see `Splitter`.
        """
        merged = {} if stored is None else {write.number: write for write in stored.writes}
        has_result = stored is not None and not self._may_add(stored) and any(each >= 0 for each in merged)
        merged |= {
            each.number: each
            for each in self.new.writes
            if each.number < 0 or not (has_result or each.number in merged)
        }
        splitter = Splitter(known, bytes_max=TXN_BYTES, secret=secret)
        cut = tuple(Write(each.number, each.channel, splitter.cut(each.value)) for each in merged.values())
        chunks = [Put(self.namespace.chunk_key(name), shrink(each)) for name, each in splitter.made.items()]
        row = TaskWrites((stored or self.new).path, cut)
        value = write_row(row, "what a task wrote", sum(put.size_bytes for put in chunks))
        return [Put(self.key, value), *chunks]

    def _may_add(self, stored: TaskWrites) -> bool:
        """Return whether writes with new numbers are added to a stored result, as LangGraph's savers do it.

        A task that runs again needs that for its delta channels. There, `Turn` keeps two workers apart.
        """
        worker = self.worker
        # `update_state` takes the id of a task, with another path.
        if self.task == NO_TASK or self.new.path != stored.path:
            return True
        if worker is None or self.id != worker.first:
            return False
        return worker.has_deltas or worker.newest != worker.first

    def can_wait(self) -> bool:
        """Return whether these are a task's first writes, and the next checkpoint can take them along."""
        worker = self.worker
        # LangGraph stores no checkpoint before the writes to its delta channels.
        if worker is None or worker.has_deltas or worker.turn:
            return False
        # A step that a run begins with may have rows. Errors and interrupts lead to no checkpoint.
        if self.id == worker.first or self.task == NO_TASK or any(w.number < 0 for w in self.new.writes):
            return False
        return bool(self.key) and len(msgspec.msgpack.encode(self.new)) <= _WAITING_BYTES_MAX


class Waiter:
    """Writes that wait for a checkpoint."""

    def __init__(self, written: Written) -> None:
        self.written = written
        self.is_stored: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def release(self, *, is_stored: bool = False) -> None:
        """End the wait. Only the first call counts."""
        if not self.is_stored.done():
            self.is_stored.set_result(is_stored)


class _NamespaceWrites:
    """The waiting writes of one namespace of a thread.

    `storing`: how many checkpoints are being stored. `stored`: how many such calls have ended. `closed`:
    steps whose further writes don't wait.
    """

    def __init__(self) -> None:
        self.waiters: dict[Step, Waiter] = {}
        self.closed: deque[Step] = deque(maxlen=_STEPS_MAX)
        self.storing = 0
        self.stored = 0

    def release(self, step: Step) -> None:
        if (waiter := self.waiters.pop(step, None)) is not None:
            waiter.release()


class WaitingWrites:
    """The writes of one saver that wait for a checkpoint."""

    def __init__(self) -> None:
        self._namespaces: dict[Namespace, _NamespaceWrites] = {}

    async def wait(self, written: Written) -> bool:
        """Wait for the next checkpoint. Return whether it has stored the writes."""
        namespace = self._namespace(written.namespace)
        step = (written.id, written.worker)
        if step in namespace.closed or not written.can_wait():
            # Parallel tasks don't wait, because each would hold one of LangGraph's few threads.
            namespace.release(step)
            return False
        namespace.closed.append(step)
        waiter = Waiter(written)
        namespace.waiters[step] = waiter
        try:
            while step in namespace.waiters:
                stored = namespace.stored
                await asyncio.wait([waiter.is_stored], timeout=WAIT_S)
                if not namespace.storing and namespace.stored == stored:
                    namespace.release(step)
            return await waiter.is_stored
        finally:
            namespace.release(step)

    @contextmanager
    def storing(
        self, namespace: Namespace, parent: Step, step: Step, *, has_deltas: bool
    ) -> Iterator[Waiter | None]:
        """Within this block a checkpoint is stored. Yield the writes that wait for it."""
        ns = self._namespace(namespace)
        waiter = ns.waiters.pop(parent, None)
        ns.closed.extend((parent, step) if has_deltas else (parent,))
        ns.storing += 1
        try:
            yield waiter
        finally:
            ns.storing -= 1
            ns.stored += 1
            if waiter is not None:
                waiter.release()
            if has_deltas:
                ns.release(step)

    def _namespace(self, namespace: Namespace) -> _NamespaceWrites:
        ns = self._namespaces.pop(namespace) if namespace in self._namespaces else _NamespaceWrites()
        self._namespaces[namespace] = ns
        if len(self._namespaces) > _NAMESPACES_MAX:
            del self._namespaces[next(iter(self._namespaces))]
        return ns
