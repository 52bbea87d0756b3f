"""Assigns an owner to a model's rows, so that a client with keys encrypts them under that owner's key.

All rows of an object, such as a workflow or a conversation, have the same owner, so a forget removes all of
it or none of it. A program that names no owner can therefore learn it from any row. Each write compares that
row, or checks that the object has no rows yet. So nobody adds a row to another owner's object, even in a
race.

An `OwnedStore` stays bound to the first owner's key that it sees, and its writes are refused after a forget.
Otherwise a worker that is still running would store the forgotten data again from its memory.

The frameworks' rows don't name their owner. They are read through `refusing_others`, which asks each row's
encryption key. Their deletes compare a row that was read in this way.

On a store without keys, nothing here has any effect.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from typing_extensions import override

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import Committed, Encryption, Row, Store, Timeout
from raftstate.models.base.tuples import Element, prefix_range
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Get, Put
from raftstate.protocol.sealed import checked_owner, owner_needs_keys
from raftstate.protocol.types import RangeResult, TxnResult

Named = Callable[[Row], str | None]
"""Returns the owner that an object's row names in its value."""
Prefix = tuple[Element, ...]

_OBJECTS_KEPT = 10_000


def owned(
    store: Store,
    span: tuple[bytes, bytes] | bytes,
    owner: str | None = None,
    *,
    what: str = "it",
    named: Named | None = None,
    has_expired: Callable[[Row], bool] | None = None,
    follows: bool = False,
    keeps_owner: bool = False,
) -> Store:
    """Return the store through which an object is written.

    Args:
        store: the store that holds it.
        span: [start, end) of rows of which the object has some while it exists; or the key of one such row.
        owner: the owner of a new object. A write to another owner's object raises `InvalidArgumentError`.
        what: the object's name in messages.
        named: for a model that has owners also without keys, and stores their names.
        has_expired: for a model whose writes replace the row of an expired object. That row names no owner.
        follows: don't stay bound to an owner's key. This is for callers that only clean up.
        keeps_owner: with `named`: an object that is made again gets the owner that it had. Without `named`,
            it always does.
    """
    encryption = store.encryption
    if encryption is None:
        if owner is not None and named is None:
            raise owner_needs_keys(checked_owner(owner))
        return store
    start, end = (span, b"") if isinstance(span, bytes) else span
    given = None if owner is None else checked_owner(owner)
    rules = _Rules(what, named, has_expired, follows, keeps_owner or named is None)
    return OwnedStore(unowned(store), encryption, start, end, given, rules)


def check_owner(what: str, owner: str | None, given: str | None) -> None:
    """Raise InvalidArgumentError if a program has named an owner, and an object has another, or none."""
    if given not in (None, owner):
        actual = "nobody" if owner is None else f"{owner!r:.80}"
        raise InvalidArgumentError(
            f"{what} belongs to {actual}, not to {given!r:.80}; choose another name, or open it without"
            " an owner",
            field="owner",
        )


def is_anothers(owner: str | None, given: str | None) -> bool:
    """Return whether a program has named an owner, and an object has another one."""
    return bool(owner) and given not in (None, owner)


def refuse_another(what: str, owner: str | None, given: str | None) -> None:
    """Raise as `check_owner`, but let an object without an owner pass."""
    if is_anothers(owner, given):
        check_owner(what, owner, given)


def refusing_others(store: Store, given: str | None, what: str) -> Store:
    """Return a store whose reads raise InvalidArgumentError in place of returning another owner's value.

    That takes no further request. A read with `keys_only` shows no owner, so it passes.
    """
    return store if given is None or store.encryption is None else _RefusingStore(store, given, what)


def unowned(store: Store) -> Store:
    """Return the store that an `OwnedStore` wraps. Other stores are returned as they are."""
    return store.inner if isinstance(store, OwnedStore) else store


async def has_same_owner(store: Store, row: Row, timeout: Timeout) -> bool:
    """Return whether a row has the owner that the next write of an object would get."""
    return not isinstance(store, OwnedStore) or row.owner == (await store.owner(timeout) or None)


async def owner_of(store: Store, timeout: Timeout) -> str | None:
    """Return the name of the owner under whose key the next write of an object goes; None: under nobody's."""
    owner = await store.owner(timeout) if isinstance(store, OwnedStore) else None
    return str(owner) if owner else None


async def hash_key(store: Store) -> bytes:
    """Return a key for hashing the texts of an object; empty: they are written in clear."""
    if not isinstance(store, OwnedStore) or (owner := await store.owner(None)) is None:
        return b""
    return await store.encryption.hash_key(owner, None)


async def with_owner(store: Store, change: Change, timeout: Timeout) -> Change:
    """Add an object's owner to a change, so that any store can commit it, with other changes."""
    return await store.with_owner(change, timeout) if isinstance(store, OwnedStore) else change


class _RefusingStore(MiddlewareStore):
    def __init__(self, store: Store, given: str, what: str) -> None:
        super().__init__(store, lambda change, otherwise, timeout: send(store, change, timeout, otherwise))
        self._given = given
        self._what = what

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        row = await self.inner.get(key, **named)
        if row is not None:
            refuse_another(self._what, row.owner, self._given)
        return row

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        rows = await self.inner.get_many(keys, **named)
        for row in filter(None, rows):
            refuse_another(self._what, row.owner, self._given)
        return rows

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        page = await self.inner.range(start, end, **named)
        for row in page.kvs:
            refuse_another(self._what, row.owner, self._given)
        return page


class _Rules(NamedTuple):
    """The arguments of `owned` that depend on the model."""

    what: str
    named: Named | None
    has_expired: Callable[[Row], bool] | None
    follows: bool
    keeps_owner: bool


class OwnedStore(MiddlewareStore):
    """The store of one object; see `owned`. It leaves alone the puts that have an owner."""

    def __init__(
        self, store: Store, encryption: Encryption, start: bytes, end: bytes, given: str | None, rules: _Rules
    ) -> None:
        super().__init__(store, self.commit)
        self.encryption: Encryption = encryption
        self._start = start
        """The start of the object's range of keys."""
        self._end = end
        """The end of that range. Without it, the range is the single key `_start`."""
        self.given = given
        self._rules = rules
        self._bound_owner: str | None = None
        """The `Owner` of the rows read or written so far; empty: the store itself; None: no rows yet."""
        self._is_loaded = False
        self._anchor: tuple[bytes, int] | None = None
        """The key and the create revision of the row that writes compare; None: the object has no row."""
        self._exists = False
        self._stored_owner: str | None = None
        """The owner of the object, as last read."""

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        row = await self.inner.get(key, **named)
        await self._note_get(key, row, named)
        return row

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        rows = await self.inner.get_many(keys, **named)
        for key, row in zip(keys, rows, strict=True):
            await self._note_get(key, row, named)
        return rows

    async def _note_get(self, key: bytes, row: Row | None, named: dict[str, Any]) -> None:
        if named.get("revision") is None and self._covers(key):
            if row is not None or not self._end:
                await self._note_read(row, named.get("timeout"))
            elif self._anchor is not None and self._anchor[0] == key:
                self._is_loaded = False

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        page = await self.inner.range(start, end, **named)
        if page.kvs and not named.get("keys_only") and self._covers(page.kvs[0].key):
            await self._note_read(page.kvs[0], named.get("timeout"))
        return page

    def _covers(self, key: bytes) -> bool:
        return self._start <= key < self._end if self._end else key == self._start

    async def _note_read(self, row: Row | None, timeout: Timeout) -> None:
        """Learn the owner from a row that was read anyway."""
        if self._end and row is not None:
            if self._rules.named and not row.owner and await self.encryption.phase(timeout) != "encrypted":
                return  # of the rows in clear, only the first names the owner
            if self._is_loaded and self._exists and row.owner == self._stored_owner:
                return  # one row is as good as another
        self._remember(row)

    def _remember(self, row: Row | None) -> None:
        """Make this the row that writes compare, and take the owner from it. None: the object has no row."""
        rules = self._rules
        self._is_loaded = True
        self._anchor = None if row is None else (row.key, row.create_revision)
        if row is None or (rules.has_expired is not None and rules.has_expired(row)):
            self._exists = False
            self._stored_owner = None
            return
        # During a migration to encryption, a row may name an owner but not be encrypted for it yet.
        self._stored_owner = row.owner or (rules.named(row) if rules.named else None)
        self._exists = True
        if row.owner and not self._bound_owner and self.given in (None, row.owner):
            self._bound_owner = None if rules.follows else row.owner

    async def owner(self, timeout: Timeout) -> str | None:
        """Return the `Owner` for a write. None: the store still writes in clear."""
        if await self.encryption.phase(timeout) == "announced" and (self._rules.named or not self.given):
            return None
        if not self._is_loaded or (self._exists and self.given not in (None, self._stored_owner)):
            await self._load_owner(timeout)
        owner_if_new = (self._bound_owner or self.given) if self._rules.keeps_owner else self.given
        name = self._stored_owner if self._exists else owner_if_new
        anchor = self._anchor
        if self._bound_owner and (not self._exists or name is not self._bound_owner):
            await self.encryption.owner(self._bound_owner, timeout)  # raises after a forget
        check_owner(self._rules.what, name, self.given)
        owner = await self.encryption.owner(name, timeout)
        if self._anchor != anchor:  # another task has read the object meanwhile, so the owner may differ
            return await self.owner(timeout)
        self._bound_owner = None if self._rules.follows else owner
        return owner

    async def _load_owner(self, timeout: Timeout) -> None:
        end = self._end or self._start + b"\x00"
        page = await self.inner.range(self._start, end, limit=1, skip_count=True, timeout=timeout)
        self._remember(page.kvs[0] if page.kvs else None)

    async def with_owner(self, change: Change, timeout: Timeout) -> Change:
        """Return a change whose puts have the object's owner. It is refused if the owner changes."""
        if not any(type(each) is Put and each.owner is None for each in change.operations):
            return change
        owner = await self.owner(timeout)
        if owner is None:
            return change
        if self._anchor is None:
            same_owner = where(self._start, range_end=self._end or None).missing()
        else:
            key, create_revision = self._anchor
            same_owner = where(key).create_revision == create_revision
        return Change((same_owner,)) + change.owned_by(owner)

    async def commit(self, change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        """Commit a change of the object; see `middleware.Middleware`."""
        while True:
            sent = await self.with_owner(change, timeout)
            if sent is change:
                return await send(self.inner, change, timeout, otherwise)
            compared = self._anchor
            single_key = None if self._end else self._start
            key = single_key if compared is None else compared[0]
            reads = () if key is None else (Get(key),)  # shows whether the owner caused a refusal
            done = await send(self.inner, sent, timeout, (*otherwise, *reads))
            if done.succeeded:
                if compared is None:
                    self._note_created(sent, done.revision)
                return done
            if key is None:
                await self._load_owner(timeout)
            else:
                *responses, row = done.responses
                done = TxnResult(done.revision, False, tuple(responses))
                self._remember(row)
                self._is_loaded = row is not None or not self._end
            if self._is_loaded and self._anchor == compared:
                return done  # the owner was not the reason

    def _note_created(self, change: Change, revision: int) -> None:
        for each in change.operations:
            if type(each) is Put and self._covers(each.key):
                self._anchor = (each.key, revision)
                self._exists = True
                self._stored_owner = each.owner or None


class OwnedObjects:
    """Caches the stores of recently used objects, so that each stays bound to its owner's key.

    Args:
        store: the store that holds them.
        what: the name of such an object in messages.
    """

    def __init__(self, store: Store, what: str) -> None:
        self._store = store
        self._what = what
        self._recent: OrderedDict[tuple[Prefix, str | None], Store] = OrderedDict()

    def new(self, prefix: Prefix, owner: str | None) -> Store:
        """Return a store for the object whose keys have this prefix. It is not bound to a key yet."""
        return owned(self._store, prefix_range(prefix), owner, what=f"{self._what} {prefix[-1]!r:.80}")

    def of(self, prefix: Prefix, owner: str | None) -> Store:
        """Return the kept store of an object, or else keep a new one."""
        return self.keep(prefix, owner, self._recent.get((prefix, owner)))

    def keep(self, prefix: Prefix, owner: str | None, obj: Store | None = None) -> Store:
        """Keep this store for an object, and return it. None: a new one, to let the object begin anew."""
        obj = obj or self.new(prefix, owner)
        if isinstance(obj, OwnedStore):
            self._recent[prefix, owner] = obj
            self._recent.move_to_end((prefix, owner))
            if len(self._recent) > _OBJECTS_KEPT:
                self._recent.popitem(last=False)
        return obj
