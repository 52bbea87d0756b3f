"""Replaces the state of a running node by a copy: of another node's state, or of its own.

    start                 the copy ends with entry s; the log still has all entries after s, and this node has
                          applied s or knows that it is committed
    thread                a second machine applies the log's entries after s to the copy, until few are left
    thread                makes a checkpoint of the copy, then makes it current: from now on, a start opens it
    thread                applies the last entries to the copy; the node applies nothing meanwhile
    event loop            readers, machine and applier switch to the copy; then the node applies entries again

Meanwhile, the log keeps all entries after s. So after a crash at any step, a start finds either the old state
or the new one, and the log has all entries after its checkpoint. Last index, term and vote never change here.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from raftstate._util.threads import Workers
from raftstate.errors import ClosedError, DataLossError, FailedPreconditionError
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.types import LongApply
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.files.applier import ANSWERS_BYTES_MAX, StateApplier
from raftstate.server.node.files.checkpoints import CHECKPOINT_BYTES, log_behind_error
from raftstate.server.node.snapshots.build import ADOPT_S, adopt
from raftstate.server.raft.conf_change import decode_conf_change
from raftstate.server.raft.errors import Compacted, Unavailable
from raftstate.server.raft.membership import ConfChangeError, next_conf_state
from raftstate.server.raft.types import ConfState, Entry, EntryType
from raftstate.server.storage.directory import raise_format
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.state.snapshot import PreparedGeneration
from raftstate.server.storage.state.state import StateStore

T = TypeVar("T")

BATCH_BYTES = 64 << 10
"""Entries in one transaction: about 200 small writes. The thread and the event loop share the interpreter for
these few milliseconds."""
PAUSE_S = 0.001
"""Pause between two such transactions."""
LAST_BYTES = 1 << 20
"""Entries in one transaction while the node applies nothing else."""
FEW_ENTRIES = 100
"""This many entries may be left for the last step, in which the node applies nothing else. They take about
10 ms, or a second if all are large."""
ROUNDS_MAX = 20
"""How often the thread tries, after the checkpoint, to get down to few entries. If it still fails, entries
come faster than they can be applied twice. Then the node applies nothing else until the copy has all."""
APPLY_WAIT_S = 60.0
"""How long to wait for this node to apply the entries that the copy contains. The copy may be ahead, because
the cluster went on while it was made."""
POLL_S = 0.02
REWRITE = "rewrite"
"""Owner of a copy that this node makes of its own state."""
REPAIR = "repair"
"""Owner of a copy of another node's state."""


class Replay:
    """Applies the log to a prepared generation. Use it on one thread at a time.

    Raises `DataLossError` if a row that it needs is damaged.
    """

    def __init__(self, prepared: PreparedGeneration, log_store: LogStore) -> None:
        self._opened = prepared.opened
        self._log = log_store
        with self._opened.read() as tables:
            self._machine = Machine(tables, partial(raise_format, self._opened.generation.data_directory))

    @property
    def applied_index(self) -> int:
        """The last index applied to the generation."""
        return self._machine.applied_index

    @property
    def digest(self) -> int:
        """The machine's digest at `applied_index`."""
        return self._machine.digest

    def run(self, to_index: int) -> None:
        """Apply the entries up to `to_index`. They must be committed.

        Raises:
            DataLossError: an entry or a row is damaged.
            FailedPreconditionError: the log does not have an entry any more that is needed.
            StorageError: the disk failed.
        """
        for entries in self._batches(to_index, LAST_BYTES):
            self._apply(entries)

    def run_paced(self, to_index: int, pause: Callable[[], None]) -> None:
        """Do the same as `run`, but in small transactions, with pauses and checkpoints in between. `pause`
        may raise an error to stop."""
        for entries in self._batches(to_index, BATCH_BYTES):
            self._apply(entries)
            # As for the state in use, this limits what the disk gets at once, and what a crash repeats.
            if self._opened.dirtied_bytes >= CHECKPOINT_BYTES:
                self.checkpoint()
            pause()

    def checkpoint(self) -> None:
        """Make the generation durable. Blocks on the disk."""
        self._opened.checkpoint(self.applied_index)

    def _batches(self, to_index: int, bytes_max: int) -> Iterator[list[Entry]]:
        while self.applied_index < to_index:
            first = self.applied_index + 1
            try:
                yield self._log.stored(first, to_index + 1, bytes_max)
            except Compacted as error:
                raise FailedPreconditionError(f"entry {first} is needed, and cut from the log") from error
            except Unavailable as error:
                raise log_behind_error() from error

    def _apply(self, entries: list[Entry]) -> None:
        conf_states: dict[int, ConfState] = {}
        state = self._machine.conf_state()
        for entry in entries:
            if entry.type is not EntryType.NORMAL:
                with contextlib.suppress(ConfChangeError):  # no node could apply this change
                    state = next_conf_state(state, decode_conf_change(entry))
                conf_states[entry.index] = state
        try:
            self._write(entries, conf_states)
        except LongApply:  # an entry needs a second pass
            with self._opened.read() as tables:
                self._machine.roll_back(tables)
            self._write(entries, conf_states)

    def _write(self, entries: list[Entry], conf_states: dict[int, ConfState]) -> None:
        """Apply entries in one transaction. It ends early if their answers get large."""
        with self._opened.write() as tables:
            self._machine.apply(tables, entries, conf_states, answers_bytes_max=ANSWERS_BYTES_MAX)


class StateRebuilder:
    """Replaces the state of one node, one replacement at a time. Use it on the node's event loop.

    Args:
        applier: switches to the new state.
        driver: knows what the node has applied and committed.
        on_halt: called with an error after which the node can't go on.
    """

    def __init__(
        self,
        state: StateStore,
        log_store: LogStore,
        applier: StateApplier,
        driver: Driver,
        on_halt: Callable[[BaseException], None],
    ) -> None:
        self._state = state
        self._log_store = log_store
        self._applier = applier
        self._driver = driver
        self._on_halt = on_halt
        self._thread = Workers("raftstate-rebuild")
        self._needed_from: dict[str, int] = {}
        """For each owner of a copy, the index from which the log must be kept."""
        self._replacing = asyncio.Lock()
        self._switching: asyncio.Future[None] | None = None
        self._closing = False

    def log_needed_from(self) -> int | None:
        """Return the index from which copies in progress need the log. None: the log may be cut anywhere.

        If the log fills more than half of its map, copies no longer keep it. They may then fail, but the node
        need not refuse writes."""
        if self._needed_from and self._log_store.size_bytes() > self._log_store.map_bytes // 2:
            return None
        return min(self._needed_from.values(), default=None)

    @property
    def is_under_way(self) -> bool:
        """Whether the state is being replaced, or a copy for that is being made or fetched."""
        return bool(self._needed_from)

    def hold_log(self, index: int, owner: str = REWRITE) -> None:
        """Keep the log from `index` on, because a copy is being made or fetched. This lasts until
        `rebuild_from` ends for the same owner, or until `release_log`."""
        self._needed_from[owner] = index

    def release_log(self, owner: str = REWRITE) -> None:
        """Stop keeping the log, because there will be no copy."""
        self._needed_from.pop(owner, None)

    async def rebuild_from(
        self,
        prepared: PreparedGeneration,
        check: Callable[[int, int], None] = lambda _index, _digest: None,
        *,
        owner: str = REWRITE,
        switched: Callable[[], None] = lambda: None,
    ) -> None:
        """Bring a prepared generation up to date, and switch to it. If that fails, discard it.

        Args:
            prepared: a copy of a state of this cluster. It must not have been made current yet.
            check: called before the generation is made current, with the index to which it was brought, and
                its digest there. It may raise an error to refuse the generation.
            owner: the owner for whom the log is kept.
            switched: called when this node switches to the generation, in the same turn of the event loop.

        Raises:
            FailedPreconditionError: the log lacks entries after the copy's last one, so a newer copy is
                needed. Or this node did not apply the copy's last entry in time. Or a snapshot was installed
                meanwhile.
            DataLossError: the copy's last entry differs from the log's, or a needed row or entry is damaged.
            StorageError: the disk failed.
            ClosedError: the node is stopping.
        """
        index = prepared.meta.index
        self._needed_from[owner] = min(index, self._needed_from.get(owner, index))
        try:
            async with self._replacing:
                await self._replace(prepared, check, switched)
        finally:
            del self._needed_from[owner]

    async def _replace(
        self,
        prepared: PreparedGeneration,
        check: Callable[[int, int], None],
        switched: Callable[[], None],
    ) -> None:
        instead_of = self._state.path
        try:
            replay = await self._verify_and_catch_up(prepared, check)
            await self._on_thread(
                lambda: self._state.make_current(prepared, instead_of=instead_of, wait_s=ADOPT_S)
            )
            for _ in range(ROUNDS_MAX):
                if self._driver.applied_index - replay.applied_index <= FEW_ENTRIES:
                    break
                await self._replay(replay)
            await self._switch(prepared, replay, switched)
        except BaseException as error:
            if not prepared.is_offered:
                await self._thread.call(prepared.discard)  # also while the node is closing
            elif isinstance(error, Exception) and not isinstance(error, ClosedError):
                self._on_halt(error)  # the next start would use this generation, but this node can't
            raise

    async def _verify_and_catch_up(
        self, prepared: PreparedGeneration, check: Callable[[int, int], None]
    ) -> Replay:
        meta = prepared.meta
        boundary = self._log_store.first_index() - 1
        if meta.index < boundary:
            raise FailedPreconditionError(
                f"the copy of the state ends with entry {meta.index}, and the log begins behind {boundary}: "
                "a newer copy is needed"
            )
        await self._wait_until_applied(meta.index)
        if meta.index > self._log_store.last_index():
            raise log_behind_error()
        term = self._log_store.term(meta.index)
        if term != meta.term:
            raise DataLossError(
                f"the copy of the state ends with entry {meta.index} of term {meta.term}, and the log holds "
                f"that entry in term {term}: they are not of one history"
            )
        replay: Replay = await self._on_thread(lambda: Replay(prepared, self._log_store))
        await self._replay(replay)
        while self._driver.applied_index - replay.applied_index > FEW_ENTRIES:
            await self._replay(replay)
        check(replay.applied_index, replay.digest)
        # A cut of the log may have begun before `hold_log`. It removes at most what the old state's last
        # checkpoint contained at that time. This checkpoint contains all that, too.
        await self._on_thread(replay.checkpoint)
        return replay

    async def _replay(self, replay: Replay) -> None:
        to_index = self._driver.applied_index
        await self._on_thread(lambda: replay.run_paced(to_index, self._pause))

    async def _wait_until_applied(self, index: int) -> None:
        """Wait until this node has applied the entry `index`. If damage keeps it from applying, wait until
        its log has the entry and the entry is committed."""
        deadline_s = time.monotonic() + APPLY_WAIT_S
        while self._driver.applied_index < index:
            if self._applier.is_stalled:
                known = min(self._driver.committed_index, self._log_store.last_index())
                if known >= index:
                    return
            if time.monotonic() > deadline_s:
                raise FailedPreconditionError(
                    f"the copy of the state ends with entry {index}, and this node has applied "
                    f"{self._driver.applied_index} only, {APPLY_WAIT_S:g} s later"
                )
            self._require_open()
            await asyncio.sleep(POLL_S)

    async def _switch(
        self, prepared: PreparedGeneration, replay: Replay, switched: Callable[[], None]
    ) -> None:
        self._require_open()
        ended = asyncio.get_running_loop().create_future()
        self._switching = ended

        def catch_up() -> None:
            # The node applies nothing meanwhile, so this index stays the last one.
            replay.run(self._driver.applied_index)

        def done(error: BaseException | None) -> None:
            if error is None:
                self._driver.state_rebuilt(replay.applied_index)
                switched()
            if ended.done():
                return
            if error is None:
                ended.set_result(None)
            else:
                ended.set_exception(error)

        self._applier.replace(lambda: adopt(self._state, prepared, self._thread), done, catch_up=catch_up)
        try:
            await ended
        finally:
            self._switching = None

    async def _on_thread(self, job: Callable[[], T]) -> T:
        self._require_open()
        return await self._thread.call(job)

    def _pause(self) -> None:
        """Pause the work on the thread."""
        self._require_open()
        time.sleep(PAUSE_S)

    def _require_open(self) -> None:
        if self._closing or not self._driver.running:
            raise ClosedError("this node is stopping")

    def close(self) -> None:
        """Begin to stop. A replacement in progress soon ends with `ClosedError`."""
        self._closing = True
        if self._switching is not None and not self._switching.done():
            # The next start switches to the new state.
            self._switching.set_exception(ClosedError("this node is stopping"))

    def join(self) -> None:
        """Wait for the thread's last job, and end the thread."""
        self._thread.shutdown()
