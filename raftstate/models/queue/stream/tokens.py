"""Writes the text of a model's answer to a job's stream, in few commits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.models.base.streams import Streamed
from raftstate.models.codec import codec
from raftstate.models.queue.stream.writer import StreamWriter
from raftstate.protocol.waiting import wait_for_event

PAUSE_S = 0.1
"""The time between two commits. Tokens that come meanwhile share an event."""
_EVENT_CHARACTERS_MAX = 250_000
"""The maximum text in one event, which must fit into an etcd transaction."""


class Tokens:
    """The text of one attempt of a step. Call `begin`, and then `finish` or `abandon`.

    `on_stored`: gets each piece of text after the stream.
    """

    _flushing: asyncio.Task[None]
    _attempt: int

    def __init__(
        self, writer: StreamWriter, step: str, on_stored: Callable[[str], Awaitable[None]] | None = None
    ) -> None:
        self._on_stored = on_stored
        self._writer = writer
        self._step = step
        self._streamed = Streamed()
        self._parts: list[str] = []
        self._stored = 0
        """How many of the parts were stored."""
        self._has_more = asyncio.Event()
        self._has_ended = asyncio.Event()

    async def begin(self) -> None:
        """Tell readers to drop the text of earlier attempts."""
        self._writer.attempts[self._step] += 1
        self._attempt = self._writer.attempts[self._step]
        await self._writer.write("reset", codec.encode(None), self._step)
        self._flushing = asyncio.create_task(self._keep_flushing(), name="raftstate-step")

    async def add(self, part: object) -> None:
        """Take a str, or a chunk of a provider's stream. Raises the error of a commit that has failed."""
        if self._flushing.done():
            self._flushing.result()
        text = self._streamed.whole(part) if isinstance(part, str) else self._streamed.add(part)
        if text:
            self._parts.append(text)
            self._has_more.set()
        await asyncio.sleep(0)  # a stream that never waits must not keep its tokens from being stored

    async def finish(self) -> str:
        """Store the rest, and return the whole text."""
        self._has_ended.set()
        self._has_more.set()
        await self._flushing
        self._require_latest()
        if self._streamed.is_cut_off:
            raise InvalidArgumentError(
                f"the stream of step {self._step!r:.80} has ended before its last event, so its text is cut"
                " off"
            )
        return "".join(self._parts)

    async def abandon(self) -> None:
        """Store no more. The caller has an error of its own to raise."""
        self._flushing.cancel()
        await asyncio.gather(self._flushing, return_exceptions=True)

    def _require_latest(self) -> None:
        """Raise ConflictError if a newer attempt has begun.

        A thread keeps running after its timeout, and its text must not mix with that of the next attempt.
        """
        if self._writer.attempts[self._step] != self._attempt:
            raise ConflictError(f"step {self._step!r:.80} has begun again; nothing was written")

    async def _keep_flushing(self) -> None:
        while not self._has_ended.is_set() or self._stored < len(self._parts):
            await self._has_more.wait()
            self._has_more.clear()
            text = "".join(self._parts[self._stored :])
            self._stored = len(self._parts)
            for at in range(0, len(text), _EVENT_CHARACTERS_MAX):
                piece = text[at : at + _EVENT_CHARACTERS_MAX]
                self._require_latest()
                await self._writer.write("token", codec.encode(piece, "a token"), self._step)
                if self._on_stored is not None:
                    await self._on_stored(piece)
            await wait_for_event(self._has_ended, PAUSE_S)
