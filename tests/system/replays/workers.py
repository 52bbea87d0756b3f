"""The workers of one job, which are killed or stopped at random moments.

All workers share a client. A context variable tells whose write it is. From a kill on, the worker's writes
fail, and nothing that its tasks see or do counts. Only the end of its lease gets through, so the next worker
takes over at once.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from raftstate import AsyncClient
from raftstate.client.txn import TxnCommand
from raftstate.errors import ClosedError
from raftstate.protocol.operations import Put, RevokeLease
from tests.system.replays.function import Code

if TYPE_CHECKING:
    from tests.system.replays.trial import Trial

_LONG_S = 120
"""For a lease or a grace period that must not end by itself, even on a busy machine."""
_writer: ContextVar[Life | None] = ContextVar("writer", default=None)


def watch_writes(store: AsyncClient) -> None:
    """Let the writes of each worker pass through its `Life`."""
    execute = store._execute

    async def watched(operation: Any, timeout: float | None, *, first: bool = False) -> Any:
        life = _writer.get()
        if life is None or isinstance(operation, RevokeLease):
            return await execute(operation, timeout, first=first)
        life.before_or_after_write()
        result = await execute(operation, timeout, first=first)
        if isinstance(operation, TxnCommand) and result.succeeded:
            life.trial.note_stored([each.key for each in operation.success if isinstance(each, Put)])
        if life.trial.rng.random() < 0.1:  # a late reply
            await asyncio.sleep(life.trial.rng.random() * 0.005)
        life.before_or_after_write()
        return result

    store._execute = watched


class Life:
    """One worker. After `moments` writes and events, it meets its `fate`: "kill", "deploy" or None."""

    def __init__(self, trial: Trial, fate: str | None, moments: int, is_strict: bool) -> None:
        self.trial = trial
        self.is_dead = False
        self.code = Code(self, is_strict)
        self._fate = fate
        self._moments = moments
        self._title = f"a {'strict ' * is_strict}worker"
        self._has_begun = False
        self._must_end = asyncio.Event()
        grace_s = _LONG_S if fate == "deploy" else 0
        self._worker = trial.store.worker(self.code.parent, self.code.child, ttl=_LONG_S, grace=grace_s)

    async def work(self) -> None:
        """Run jobs until the worker meets its fate, or `end` is called."""
        token = _writer.set(self)
        self.trial.history.note(f"{self._title} starts")
        try:
            async with self._worker:
                self._has_begun = True
                await self._must_end.wait()
        except ClosedError:
            if not self.is_dead:
                raise
        finally:
            _writer.reset(token)

    def end(self) -> None:
        self._worker.stop()
        self._must_end.set()

    def tick(self) -> None:
        """Count a moment at which a fault can come."""
        self.trial.tick()
        if self._fate is None or not self._has_begun or self._must_end.is_set():
            return
        self._moments -= 1
        if self._moments <= 0:
            self.is_dead = self._fate == "kill"
            self.trial.history.note("KILL" if self.is_dead else "STOP, for a deploy")
            self.trial.history.figures["kills" if self.is_dead else "deploys"] += 1
            self.end()

    def before_or_after_write(self) -> None:
        self.tick()
        if self.is_dead:
            raise ClosedError("the worker was killed")
