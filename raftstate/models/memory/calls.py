"""Calls a program's `embed` and `model` between the steps of a memory's methods.

In a sync program these must run on the calling thread. On the event loop they would stall all clients of the
process, and could not use the store themselves. So the coroutines of `AsyncMemory` await nothing but a
`Caller`. For a sync program that is a `Blocking` one, which never suspends, and `finish` runs the coroutine
on the calling thread. Only its steps go to the event loop.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from typing_extensions import override

from raftstate._util.sync_wrapper import Run
from raftstate.errors import InvalidArgumentError, InvariantError
from raftstate.models.base.search import packed

T = TypeVar("T")

Embed = Callable[[list[str]], Any]
"""Takes a list of texts, and returns a list of numbers for each."""

EMBED_BATCH_SIZE = 100
NUMBERS_MAX = 16_384
CHARACTERS_MAX = 8_000
"""How much of a text is embedded, and how much of a query counts. Models refuse long texts."""


class Caller:
    """Runs steps and the program's functions, in asyncio."""

    async def step(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that uses the store."""
        return await work

    async def call(self, what: str, function: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        """Call a plain function or a coroutine function of the program. `what`: its name in errors."""
        result = function(*arguments, **named)
        return await self._wait(what, result) if inspect.isawaitable(result) else result

    async def _wait(self, what: str, result: Awaitable[T]) -> T:
        return await result

    async def embed(self, embed: Embed, texts: Sequence[str], what: str = "embed") -> list[bytes]:
        """Return the packed embeddings of texts. Raises InvalidArgumentError, and whatever `embed` raises."""
        vectors: list[bytes] = []
        for first in range(0, len(texts), EMBED_BATCH_SIZE):
            batch = [text[:CHARACTERS_MAX] for text in texts[first : first + EMBED_BATCH_SIZE]]
            vectors += _pack_embeddings(await self.call(what, embed, batch.copy()), len(batch), what)
        return vectors


class Blocking(Caller):
    """The same for threads. `run` runs a coroutine on the client's event loop."""

    def __init__(self, run: Run) -> None:
        self._run = run

    @override
    async def step(self, work: Coroutine[Any, Any, T]) -> T:
        return self._run(work)

    async def _wait(self, what: str, result: Awaitable[T]) -> T:
        if inspect.iscoroutine(result):
            result.close()
        raise InvalidArgumentError(
            f"{what} is for asyncio, and this client is not; give a sync one, or use raftstate.connect_async",
            field=what,
        )


def for_lists(embed_query: Callable[..., Any]) -> Embed:
    """Return an `embed_query` that takes a list. LangChain's methods of that name take a single text."""
    name = getattr(embed_query, "__name__", "")
    is_langchain = hasattr(getattr(embed_query, "__self__", None), "embed_documents")

    async def embed_async(texts: list[str]) -> list[Any]:
        return [await embed_query(text) for text in texts]

    if is_langchain and name == "embed_query":
        return lambda texts: [embed_query(text) for text in texts]
    return embed_async if is_langchain and name == "aembed_query" else embed_query


def finish(coroutine: Coroutine[Any, Any, T], /) -> T:
    """Run a coroutine that awaits only a `Blocking` caller, on this thread."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise InvariantError("a method of a memory has awaited something other than its caller")


def _pack_embeddings(result: Any, count: int, what: str) -> list[bytes]:
    if isinstance(result, Iterator):  # its own errors must reach the program
        result = list(result)
    try:
        vectors = [packed(_numbers(each)) for each in result]
    except (TypeError, ValueError, OverflowError):
        vectors = []
    if len(vectors) != count or len(set(map(len, vectors))) > 1:
        raise InvalidArgumentError(
            f"{what} gets a list of texts, and must return a list of finite numbers for each, all of one"
            f" length up to {NUMBERS_MAX:,}. For {count} it returned {result!r:.80}",
            field=what,
        )
    return vectors


def _numbers(embedding: Any) -> list[float]:
    # The arrays of numpy and PyTorch have `tolist`. A list of a dict would have its keys.
    numbers: list[float] = embedding.tolist() if hasattr(embedding, "tolist") else list(embedding)
    fits = not isinstance(embedding, Mapping) and 0 < len(numbers) <= NUMBERS_MAX
    if not fits or not math.isfinite(math.hypot(*numbers)):
        raise ValueError("not an embedding")
    return numbers
