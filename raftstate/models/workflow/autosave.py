"""Saves a state at regular intervals while a program works on it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Self

from raftstate._util.sync_wrapper import direct
from raftstate.errors import FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.models.base.sigterm import Sigterm, SyncBlock
from raftstate.protocol.waiting import wait_for_event


class AsyncAutosave:
    """Saves the latest state every few seconds and at the end; see `AsyncWorkflow.autosave`.

    Args:
        encode: converts a state to its saved form.
        save: saves that form.
        every: seconds from the end of one save to the next.
    """

    def __init__(
        self, encode: Callable[[object], bytes], save: Callable[[bytes], Awaitable[Any]], every: float
    ) -> None:
        if not every > 0:
            raise InvalidArgumentError(
                f"every must be a number of seconds above 0, got {every!r}", field="every"
            )
        self._encode = encode
        self._save = save
        self._every_s = every
        self._unsaved: bytes | None = None
        self._ended = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._sigterm = Sigterm()
        self.error: RaftstateError | None = None
        """Why the last save failed; None: it succeeded."""

    def set(self, state: object) -> None:
        """Copy a state, to be saved soon. Raises InvalidArgumentError if it can't be saved."""
        if self._task is None or self._ended.is_set():
            raise FailedPreconditionError("nothing would save it: set states within `with ...autosave() as`")
        self._unsaved = self._encode(state)

    async def __aenter__(self) -> Self:
        self._sigterm.begin(asyncio.current_task())
        self._task = asyncio.create_task(self._save_periodically())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        async with self._sigterm.closing_task():
            self._ended.set()
            if self._task is not None:
                await self._task
            if self.error is not None:
                if error is None:
                    raise self.error
                error.add_note(f"the last state was not saved: {self.error}")

    async def _save_periodically(self) -> None:
        is_last = False
        while not is_last:
            await wait_for_event(self._ended, self._every_s)
            is_last = self._ended.is_set()
            state, self._unsaved = self._unsaved, None
            if state is not None:
                try:
                    await self._save(state)
                    self.error = None
                except RaftstateError as error:  # the next save retries; the end of the block raises it
                    self.error = error
                    self._unsaved = state if self._unsaved is None else self._unsaved


class Autosave(SyncBlock[AsyncAutosave]):
    """Autosave for threads; see `AsyncAutosave`."""

    @property
    def error(self) -> RaftstateError | None:
        """Why the last save failed; None: it succeeded."""
        return self._async.error

    set = direct(AsyncAutosave.set)
