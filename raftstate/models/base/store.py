"""The interface that the models need from a store. The async client implements it, as does a dict in tests.

Compares and operations come from `raftstate.protocol`, which sends nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Literal, Protocol, Self, runtime_checkable

from raftstate.errors import ConfigError, PermissionDeniedError, RaftstateError
from raftstate.protocol import limits
from raftstate.protocol.clocks import Clocks
from raftstate.protocol.sealed import NO_KEYS
from raftstate.protocol.types import KeyValue, PutResult, RangeResult
from raftstate.protocol.types import Timeout as Timeout
from raftstate.protocol.wrapped_keys import REQUIRED

Row = KeyValue
"""A key at one revision."""


class Committed(Protocol):
    """The result of a transaction."""

    @property
    def revision(self) -> int:
        """The store's revision after the transaction."""

    @property
    def succeeded(self) -> bool:
        """Whether all compares held."""

    @property
    def responses(self) -> Sequence[Any]:
        """The result of each operation that ran: a `Row` or None for a get, a `RangeResult` for a range."""


class Txn(Protocol):
    """A transaction. Nothing is sent until it is committed."""

    def when(self, *compares: Any) -> Self:
        """Add conditions from `raftstate.where`, which must all hold."""

    def then(self, *operations: Any) -> Self:
        """Add operations that run if all compares hold."""

    def otherwise(self, *operations: Any) -> Self:
        """Add operations that run if a compare does not hold."""

    async def commit(self, *, timeout: Timeout = None) -> Committed:
        """Run the transaction in one step, exactly once."""


class Lease(Protocol):
    """A lease. Entering grants it and keeps it alive. Leaving revokes it, which deletes its keys."""

    @property
    def id(self) -> int:
        """Its id, once it is granted."""

    async def grant(self) -> Self:
        """Grant it, without keeping it alive."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def check(self) -> None:
        """Raise `LeaseNotFoundError` if the lease has ended, or may have."""

    async def wait_ended(self) -> Exception:
        """Wait until `check` raises, and return that error."""


class Event(Protocol):
    """A change to a key."""

    @property
    def kind(self) -> Literal["put", "delete"]:
        """The kind of change."""

    @property
    def key(self) -> bytes:
        """The whole key."""

    @property
    def value(self) -> bytes:
        """The new value; empty for a delete."""

    @property
    def revision(self) -> int:
        """The revision of the change."""


class Watch(Protocol):
    """Watches some keys: each change once and in order, from the moment of entering."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def __aiter__(self) -> Self: ...

    async def __anext__(self) -> Event: ...


class Store(Protocol):
    """An async store. Reads are linearizable. A write is applied exactly once, or raises.

    `timeout` is in seconds; None: the store's default. All errors are `RaftstateError`s, definite or
    indefinite.
    """

    @property
    def timeout_s(self) -> float:
        """The default timeout."""

    @property
    def encryption(self) -> Encryption | None:
        """The keys of the store's client; None: it has none."""

    @property
    def is_one_commit(self) -> bool:
        """Whether this is the store of a running function of `together`. That has no leases and no watches,
        and all that it writes must fit into one commit.
        """

    @property
    def outside(self) -> Store:
        """The client behind this store. Its reads are no part of a `together`."""

    async def get(self, key: bytes, /, *, revision: int | None = None, timeout: Timeout = None) -> Row | None:
        """Return the pair of `key` at a revision (None: the latest), or None."""

    async def get_many(
        self, keys: Sequence[bytes], /, *, revision: int | None = None, timeout: Timeout = None
    ) -> list[Row | None]:
        """Return the pair or None for each key, in their order, all at one revision (None: the latest).

        There may be any number of keys. Without any, nothing is sent.
        """

    async def put(self, key: bytes, value: bytes, /, *, timeout: Timeout = None) -> PutResult:
        """Write `value` under `key`."""

    async def range(
        self,
        start: bytes,
        end: bytes,
        /,
        *,
        limit: int,
        revision: int | None = None,
        keys_only: bool = False,
        skip_count: bool = False,
        timeout: Timeout = None,
    ) -> RangeResult:
        """Return up to `limit` pairs of [start, end) at a revision (None: the latest). With `skip_count` the
        store does not look at the keys behind them.
        """

    def txn(self) -> Txn:
        """Begin a transaction."""

    async def erase(self, key: bytes, /, *, timeout: Timeout = None) -> object:
        """Delete a key with its history, and forget all other history up to now."""

    def watch(
        self,
        key: bytes | None = None,
        /,
        *,
        prefix: bytes | None = None,
        start_revision: int | None = None,
        kinds: Literal["put", "delete"] | None = None,
    ) -> Watch:
        """Watch a key, or all keys with a prefix, from a revision on (None: from now on)."""

    def lease(self, ttl: float, *, give_up: bool) -> Lease:
        """Return a lease that lives for `ttl` seconds unless renewed. Nothing is sent yet.

        `give_up`: stop renewing as soon as it may have ended, so that others can take over.
        """


SHORT_RANGE_ROWS = 16
"""The highest `limit` for `range_many`. An etcd puts all pages into one answer."""


async def range_many(
    store: Store,
    spans: Sequence[tuple[bytes, bytes]],
    *,
    limit: int,
    keys_only: bool = False,
    timeout: Timeout = None,
) -> list[RangeResult]:
    """Return the first rows of each [start, end), without counts. Each page may have another revision.

    A client needs one request for that. A store that wraps it reads each range, unless it passes this on.
    """
    read_all = getattr(store, "_range_many", None)
    if read_all is not None:
        pages: list[RangeResult] = await read_all(spans, limit, keys_only, timeout)
        return pages
    read = partial(store.range, limit=limit, keys_only=keys_only, skip_count=True, timeout=timeout)
    return await asyncio.gather(*(read(*span) for span in spans))


@runtime_checkable
class OneCommit(Protocol):
    """What the store of a function of `together` offers in addition.

    With `connection=`, a conflict fails the application's commit. These calls avoid needless ones.
    """

    async def _peek(self, key: bytes, timeout: Timeout) -> Row | None:
        """Read a key. An application's commit does not depend on it."""

    def _may_be_pending(self, key: bytes, revision: int) -> bool:
        """Return whether a row, which was last seen at this revision, may await an application's commit."""


def as_one_commit(store: Store) -> OneCommit | None:
    """Return the store of a running function of `together`; None for any other."""
    return store if store.is_one_commit and isinstance(store, OneCommit) else None


def operations_max(store: Store) -> int:
    """Return how many operations a transaction may have. Every store takes as many as an etcd."""
    return getattr(store.outside, "_operations_max", limits.ETCD_OPERATIONS_MAX)


_ONE_CLOCK = Clocks()


def clocks_of(store: Store) -> Clocks:
    """Return what a store's client knows about the clocks. A client compares them before its first request
    for a model is answered; see `compare_clocks`.
    """
    return getattr(store.outside, "_clocks", _ONE_CLOCK)


async def compare_clocks(store: Store, timeout: Timeout) -> None:
    """Prepare for `clocks_of`. Call this if a request depends on the time, and may be a client's first."""
    if (compare := getattr(store.outside, "_compare_clocks_once", None)) is not None:
        await compare(timeout)


class Encryption(Protocol):
    """The interface that the models need from a client with encryption keys."""

    async def phase(self, timeout: Timeout) -> Literal["announced", "moving", "encrypted"]:
        """Return whether values are still written in clear, are still read in clear, or neither."""

    async def owner(self, name: str | None, timeout: Timeout, *, returns: bool = True) -> str:
        """Return the `Owner` for a name, who gets a key if there is none; for None, that of the store.

        Raises `NeededKeyMissingError` for an `Owner` who was forgotten. Without `returns`, also for a name
        that was forgotten and has no new key.
        """

    async def hash_key(self, owner: str | None, timeout: Timeout) -> bytes:
        """Return a key for hashing an owner's texts. It is destroyed with the owner's key."""

    def hashed(self, owner: str) -> bytes | None:
        """Return the hash that replaces an owner's name in keys; None: the store still writes in clear. This
        needs an earlier call to the store, or `load_keys`.
        """

    @property
    def has_forgotten(self) -> bool:
        """Whether an owner was ever forgotten, as of the last read."""


HASHED_OWNER_BYTES = 16
"""The size of `Encryption.hashed`. The hash of a long name has a different size."""


async def load_keys(store: Store, timeout: Timeout) -> None:
    """Prepare for `Encryption.hashed`, if the store's client has keys."""
    if (encryption := store.encryption) is not None:
        await encryption.phase(timeout)


async def is_moving(store: Store, timeout: Timeout) -> bool:
    """Return whether the store is migrating to encryption. Keys may then hold owners' names or hashes."""
    encryption = store.encryption
    return encryption is not None and await encryption.phase(timeout) == "moving"


async def refuse_missing_keys(store: Store, timeout: Timeout) -> None:
    """Raise `ConfigError` if a store is encrypted, and its client has no keys.

    Call this when a search by an owner's name finds nothing. An encrypted store has hashes in place of the
    names, so the owner may well have data.
    """
    if store.encryption is None:
        with suppress(PermissionDeniedError):  # all roles of an encrypted store may read that row
            if await store.outside.get(REQUIRED, timeout=timeout) is not None:
                raise ConfigError(
                    f"this store is encrypted, and a client without keys can't do this; {NO_KEYS}",
                    field="keys",
                )


def new_lease(store: Store, ttl_s: float) -> Lease:
    """Return a lease for a worker or a claim. Raises `InvalidArgumentError` for a TTL over a day.

    The lease is how long a dead program keeps its work, so a longer one is a mistake.
    """
    if isinstance(ttl_s, int | float) and ttl_s > limits.SHORT_LEASE_TTL_MS_MAX / 1_000:
        limits.ttl_ms(ttl_s)
    return store.lease(ttl_s, give_up=True)


async def release_lease(lease: Lease | None) -> None:
    """Revoke a lease, if there is one. If the store can't be reached, the lease ends by itself."""
    if lease is not None:
        with suppress(RaftstateError):
            await lease.__aexit__(None, None, None)
