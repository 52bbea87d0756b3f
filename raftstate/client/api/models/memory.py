"""The calls for memory: for asyncio, and for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from typing import Any, Literal, TypeVar

from raftstate import models
from raftstate._util.sync_wrapper import SyncIterator, SyncWrapper, opening
from raftstate.protocol.types import Timeout


class MemoryCalls:
    """A client's access to memory, whose model is imported on first use."""

    def memory(
        self: models.Store,
        owner: str,
        *,
        embed: Callable[[list[str]], Any] | None = None,
        embed_query: Callable[..., Any] | None = None,
        hybrid: bool = False,
        fusion: Literal["fixed", "adaptive"] = "fixed",
        neighbors: bool = False,
        keep: float | timedelta | None = None,
        timeout: Timeout = None,
    ) -> models.AsyncMemory:
        """Return what is remembered about an owner. Nothing is sent yet, and there need not be anything.

        Args:
            owner: a user, an agent or a team; not empty.
            embed: takes a list of texts, and returns a list of numbers for each. A `Client` calls it on the
                calling thread. For asyncio it may be a coroutine function. None: search by words.
            embed_query: the same for questions, if the model embeds them differently; None: `embed`. The
                method `embed_query` of LangChain's embeddings works, too.
            hybrid: search by words and by meaning together, which finds more. This needs `embed`.
            fusion: how `hybrid` combines the two. "adaptive" finds more, because it suits any model's range
                of cosines. With `neighbors`, it also follows questions to their answers.
            neighbors: a match also raises the rank of the two memories added before it, and the two after it.
                Use it for the turns of a dialogue. With `embed`, this needs `hybrid`.
            keep: how long a memory that you add lives after its last use, in seconds or as a timedelta.
                `math.inf`: for ever. None: for ever, but a fact that is known already keeps its own.
            timeout: seconds for each request to the store; None: the client's.

        Returns:
            See `raftstate.models.AsyncMemory`.

        Raises:
            InvalidArgumentError: an argument is malformed.
        """
        return models.AsyncMemory(
            self,
            owner,
            embed=embed,
            embed_query=embed_query,
            hybrid=hybrid,
            fusion=fusion,
            neighbors=neighbors,
            keep=keep,
            timeout=timeout,
        )

    def memories(self: models.Store, *, timeout: Timeout = None) -> AsyncIterator[str]:
        """Return the owners that have memories, as an async iterator. An owner whose memories have all
        expired is listed until the next `upkeep`.
        """
        from raftstate.models.memory.rows import owners

        return owners(self, timeout)


M_co = TypeVar("M_co", bound=MemoryCalls, covariant=True)


class SyncMemoryCalls(SyncWrapper[M_co]):
    """The same for threads."""

    memory = opening(MemoryCalls.memory, lambda inner, run: models.Memory(inner, run))
    memories = opening(MemoryCalls.memories, SyncIterator[str])
