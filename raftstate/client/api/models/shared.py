"""The calls for counters and typed mappings, which also work within `together`."""

from __future__ import annotations

from typing import Any, TypeVar, overload

from raftstate._util.sync_wrapper import SyncWrapper, opening
from raftstate.client.shared.counter import AsyncCounter, Counter
from raftstate.client.shared.mapping import AsyncTypedMapping, TypedMapping
from raftstate.protocol.limits import Key

T = TypeVar("T")


class SharedCalls:
    """A client's access to counters and typed mappings."""

    def counter(self: Any, key: Key) -> AsyncCounter:
        """Return a counter: a whole number that many programs add to. Nothing is sent yet.

        Args:
            key: 1 to 2,048 bytes. It need not exist.

        Returns:
            See `raftstate.AsyncCounter`.
        """
        return AsyncCounter(self, key)

    @overload
    def mapping(self, prefix: Key, type: type[T]) -> AsyncTypedMapping[T]: ...
    @overload
    def mapping(self, prefix: Key, type: Any = Any) -> AsyncTypedMapping[Any]: ...
    def mapping(self: Any, prefix: Key, type: Any = Any) -> AsyncTypedMapping[Any]:
        """Return a mapping from names to values of one type, which are stored as JSON. Nothing is sent yet.

        Args:
            prefix: what all its keys begin with, such as "tenants/". Every key with it counts as a value.
            type: any type that a job's data may have, such as a dataclass, a Pydantic model or `list[str]`.
                Left out: any JSON.

        Returns:
            See `raftstate.AsyncTypedMapping`.

        Raises:
            InvalidArgumentError: the prefix is empty, or values of this type can't be stored.
        """
        return AsyncTypedMapping(self, prefix, type)


S_co = TypeVar("S_co", bound=SharedCalls, covariant=True)


class SyncSharedCalls(SyncWrapper[S_co]):
    """The same for threads."""

    counter = opening(SharedCalls.counter, Counter)

    @overload
    def mapping(self, prefix: Key, type: type[T]) -> TypedMapping[T]: ...
    @overload
    def mapping(self, prefix: Key, type: Any = Any) -> TypedMapping[Any]: ...
    def mapping(self, prefix: Key, type: Any = Any) -> TypedMapping[Any]:
        """Return a mapping from names to values of one type; see `AsyncClient.mapping`."""
        return TypedMapping(self._async.mapping(prefix, type), self._run)
