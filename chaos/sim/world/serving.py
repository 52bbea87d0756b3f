"""The product's services on a simulated node, with its driver, tables and clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, ClassVar, cast

from chaos.sim.world.state import ROOM_BYTES
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.reader import ShortRanges
from raftstate.server.rpc.methods import methods_of

if TYPE_CHECKING:
    from chaos.sim.world.loop import SimLoop
    from chaos.sim.world.members import MemberNode
    from raftstate._util.threads import Workers
    from raftstate.server.node.environment import Clock
    from raftstate.server.storage.log.log import LogStore
    from raftstate.server.storage.state.state import StateStore

READ_S = 0.005
"""How long a read of several keys takes."""


class _Log:
    """The part of a `LogStore` that the services use."""

    map_bytes = ROOM_BYTES

    def __init__(self, node: MemberNode) -> None:
        self._node = node

    @property
    def first_damaged_index(self) -> int | None:
        return next(iter(self._node.storage.damaged), None)

    def size_bytes(self) -> int:
        return 0


class _Idle:
    """Stands for the parts that rewrite a node's files, for its status. They never have anything to do."""

    erased_index = done_bytes = total_bytes = 0
    why = ""
    progress: ClassVar[dict[str, tuple[int, int]]] = {}

    def times_ms(self) -> tuple[int, int]:
        return 0, 0

    def free_bytes(self) -> int:
        return 0


class _ReadingThread:
    """The part of an executor that the services use for long reads. Jobs run a little later."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def submit(self, job: Callable[[], object]) -> Future[object]:
        future: Future[object] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job())
                except Exception as error:  # noqa: BLE001 - the caller that waits for it gets it
                    future.set_exception(error)

        self._clock.call_later(READ_S, run)
        return future


class Serving:
    """A node for its clients, during one life.

    Args:
        node: the node, which has just started.
        clock: the node's clock in this life.
        loop: the event loop.
    """

    def __init__(self, node: MemberNode, clock: Clock, loop: SimLoop) -> None:
        self._node = node
        self._epoch = node.epoch
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()
        self._lost: dict[object, Callable[[], None]] = {}
        idle = cast("Any", _Idle())
        self.service = LocalService(
            node.driver,
            node.membership,
            cast("LogStore", _Log(node)),
            cast("StateStore", node.state),
            on_damage=lambda _: None,
            applier=node.applier,
            scrubber=idle,
            defragmenter=idle,
            eraser=idle,
            snapshot_disk=idle,
            name=f"n{node.id}",
            version="simulated",
        )
        self.service.readers._reads = cast("Workers", _ReadingThread(clock))
        if node.id % 2:  # all ranges here are short, and the thread must get some, too
            self.service.readers._short_ranges = ShortRanges(clock, per_turn=0)
        self.methods = methods_of(self.service)
        watches = self.service.watch_hub
        node.events.changed = lambda: watches.applied(node.machine.new_changes)
        node.events.needs_before = watches.groups.needs_before

    def arrive(self, callback: Callable[[], None]) -> None:
        """Something arrives for the node. It is handled when the process runs, if the node is still alive."""
        self._node.call(self._epoch, callback)

    def serve(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a call on the node, as long as the node lives."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def connect(self, who: object, lost: Callable[[], None]) -> None:
        """Call `lost` when the node crashes, like a connection reset, until `who` disconnects."""
        self._lost[who] = lost

    def disconnect(self, who: object) -> None:
        """Remove a connection, if there is one."""
        self._lost.pop(who, None)

    def crashed(self) -> None:
        """The node's process has ended. Stop its calls, and tell all connected clients."""
        for task in list(self._tasks):
            task.cancel()
        lost, self._lost = self._lost, {}
        for callback in lost.values():
            callback()
