"""A mirror whose values have a type. It holds their JSON, and converts a value when it is read."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from datetime import timedelta
from typing import Self, TypeVar

from raftstate._util.sync_wrapper import AsyncClosing, UntilClosed, repr_of_async
from raftstate.client.shared.entries import Entries
from raftstate.client.watch.mirror import AsyncMirror
from raftstate.protocol.types import Timeout

T = TypeVar("T")


class AsyncTypedMirror(AsyncClosing, Mapping[str, T]):
    """The values of a typed mapping, held in memory. `AsyncTypedMapping.mirror` makes it.

        async with tenants.mirror() as live:
            slots = live["acme"].slots

    It follows the store as an `AsyncMirror` does. Each read returns a copy, so you may change that. Values
    that can't change, such as frozen dataclasses, are converted only once, which is much faster.

    Reading an invalid value raises `InvalidArgumentError`. `items`, `values` and `snapshot` log it and leave
    it out.
    """

    def __init__(self, mirror: AsyncMirror, entries: Entries[T]) -> None:
        self._mirror = mirror
        self._entries = entries
        self._frozen: dict[str, tuple[bytes, T]] = {}
        """The values that can't change, with their JSON. Any thread may add to it."""

    def __repr__(self) -> str:
        return repr(self._mirror).replace("<AsyncMirror", "<AsyncTypedMirror", 1)

    @property
    def revision(self) -> int:
        """The copy includes all changes up to this revision."""
        return self._mirror.revision

    @property
    def staleness_ms(self) -> float:
        """The copy's maximum age: it includes every write acknowledged earlier than that."""
        return self._mirror.staleness_ms

    def __getitem__(self, name: str) -> T:
        raw = self._mirror.get(self._entries.suffix_of(name))
        if raw is None:
            raise KeyError(name)
        return self._value_of(name, raw)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self._entries.suffix_of(name) in self._mirror

    def __iter__(self) -> Iterator[str]:
        return (self._entries.name_of(self._entries.prefix + suffix) for suffix in self._mirror)

    def __len__(self) -> int:
        return len(self._mirror)

    def snapshot(self) -> dict[str, T]:
        """Return all values as they were at one revision."""
        found = {}
        pairs = self._mirror.snapshot()
        for suffix in pairs:
            name = self._entries.name_of(self._entries.prefix + suffix)
            with self._entries.skipping_invalid():
                found[name] = self._value_of(name, pairs[suffix])
        return found

    def items(self) -> ItemsView[str, T]:
        """Return the items of a `snapshot`."""
        return self.snapshot().items()

    def values(self) -> ValuesView[T]:
        """Return the values of a `snapshot`."""
        return self.snapshot().values()

    def _value_of(self, name: str, raw: bytes) -> T:
        known = self._frozen.get(name)
        if known is not None and known[0] == raw:
            return known[1]
        value = self._entries.decode(self._entries.key_of(name), raw)
        if self._entries.is_frozen(value):
            if len(self._frozen) > 2 * len(self._mirror):  # most of these names were deleted
                self._frozen = {}
            self._frozen[name] = raw, value
        return value

    async def __aenter__(self) -> Self:
        await self._mirror.__aenter__()
        return self

    async def close(self) -> None:
        """Stop following the store. The copy stays readable, but gets older."""
        await self._mirror.close()

    async def sync(self, timeout: Timeout = None) -> None:
        """Wait until the copy includes every write acknowledged before this call; see `AsyncMirror.sync`."""
        await self._mirror.sync(timeout)

    async def wait_changed(
        self, after: int | None = None, *, timeout: float | timedelta | None = None
    ) -> int:
        """Wait until a value has changed, and return the revision; see `AsyncMirror.wait_changed`."""
        return await self._mirror.wait_changed(after, timeout=timeout)


class TypedMirror(UntilClosed[AsyncTypedMirror[T]], Mapping[str, T]):
    """A typed mirror that any number of threads may read; see `AsyncTypedMirror`. `TypedMapping.mirror` makes
    it.
    """

    __repr__ = repr_of_async

    @property
    def revision(self) -> int:
        """The copy includes all changes up to this revision."""
        return self._async.revision

    @property
    def staleness_ms(self) -> float:
        """The copy's maximum age: it includes every write acknowledged earlier than that."""
        return self._async.staleness_ms

    def __getitem__(self, name: str) -> T:
        return self._async[name]

    def __contains__(self, name: object) -> bool:
        return name in self._async

    def __iter__(self) -> Iterator[str]:
        return iter(self._async)

    def __len__(self) -> int:
        return len(self._async)

    def snapshot(self) -> dict[str, T]:
        """Return all values as they were at one revision."""
        return self._async.snapshot()

    def items(self) -> ItemsView[str, T]:
        """Return the items of a `snapshot`."""
        return self._async.items()

    def values(self) -> ValuesView[T]:
        """Return the values of a `snapshot`."""
        return self._async.values()

    def sync(self, timeout: Timeout = None) -> None:
        """Wait until the copy includes every write acknowledged before this call; see `AsyncMirror.sync`."""
        self._run(self._async.sync(timeout))

    def wait_changed(self, after: int | None = None, *, timeout: float | timedelta | None = None) -> int:
        """Wait until a value has changed, and return the revision; see `AsyncMirror.wait_changed`."""
        return self._run(self._async.wait_changed(after, timeout=timeout))
