"""A conversation's owner, title, metadata and assignee.

They are stored in the *label*, a field in the head row of the conversation's log; see `base.log`. Each
message rewrites the head, and so writes them again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError, NotFoundError, OutOfRangeError
from raftstate.models.base.arguments import check_bytes, check_length, owner_component, plain_owner
from raftstate.models.base.change import Change, commit
from raftstate.models.base.log.log import Log, Seen
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.middleware import send
from raftstate.models.base.ownership import check_owner, with_owner
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.ttl import Keep, keep_ms_of
from raftstate.models.codec import codec
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.codec.migrations import Migrations
from raftstate.models.conversation.index import ConversationIndex, Label, Titled, owned_conversation
from raftstate.models.conversation.keys import component
from raftstate.models.conversation.notes import Notes

TITLE_CHARACTERS_MAX = 1_000
METADATA_BYTES_MAX = 4_096


class Details(msgspec.Struct, frozen=True):
    """A conversation's title and metadata, and to whom it is assigned."""

    title: str | None
    metadata: dict[Any, Any]
    assigned: str | None


def details_of(head: LogHead | None) -> Details:
    """Return the details in a head; None: those of a conversation without messages."""
    if head is None:
        return Details(None, {}, None)
    label = decode_row(head.label, Titled, "the label of a conversation")
    return Details(label.title, codec.decode(label.metadata) if label.metadata else {}, label.assigned)


class ConversationDetails:
    """The part of `AsyncConversation` that opens it, and reads and writes its details.

    Args:
        store: the store that holds it.
        name: the conversation's name; not empty.
        owner: the conversation's owner; see `AsyncClient.conversation`.
        now: the clock for `created_at`.
        title, metadata, keep, migrations: see `AsyncClient.conversation`.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        owner: str | None = None,
        *,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
        title: str | None = None,
        metadata: Mapping[Any, Any] | None = None,
        keep: Keep = None,
        migrations: Migrations | None = None,
    ) -> None:
        self.name = name
        store = owned_conversation(store, name, owner)
        self._store = store
        self._options: dict[str, Any] = {
            "now": now, "title": title, "metadata": metadata, "keep": keep, "migrations": migrations
        }  # fmt: skip
        """The arguments with which it can be opened again, on another store or for an owner."""
        owner = plain_owner(owner)
        self._owner = owner
        self._now = now
        self._migrations = migrations
        self._index = ConversationIndex(store, name, keep_ms_of(keep))
        self._must_clear_expired = keep is not None
        """Whether the next new conversation of this object should also delete a few expired ones."""
        self._key = self._index.component
        if owner is not None:
            owner_component(owner, "conversation")
        self._what = f"conversation {name!r}"
        _check_text(title, "title")
        label = Titled(name, owner, title, _encode_metadata({} if metadata is None else metadata))
        self._log = Log(
            store,
            ("conversation", self._key),
            label=encode_row(label),
            check=self._check_owner,
            what=self._what,
            unit="message",
        )

    async def owner(self, *, timeout: Timeout = None) -> str | None:
        """Return the owner. None: the conversation has no owner, or no messages yet."""
        head = await self._head(timeout)
        return None if head is None else decode_row(head.label, Label, self._what).owner

    async def details(self, *, timeout: Timeout = None) -> Details:
        """Return the title, the metadata and to whom it is assigned, as of one moment."""
        return details_of(await self._head(timeout))

    async def title(self, *, timeout: Timeout = None) -> str | None:
        """Return the title. None: the conversation has no title, or no messages yet."""
        return details_of(await self._head(timeout)).title

    async def set_title(self, title: str | None, *, timeout: Timeout = None) -> None:
        """Give the conversation a title for lists, of up to 1,000 characters; None: remove it.

        Raises `NotFoundError` if the conversation has no message yet.
        """
        _check_text(title, "title")
        await self._commit(lambda seen: self._relabel(seen, title=title), timeout)

    async def metadata(self, *, timeout: Timeout = None) -> dict[Any, Any]:
        """Return the metadata; empty: there is none."""
        return details_of(await self._head(timeout)).metadata

    async def update_metadata(self, changes: Mapping[Any, Any], *, timeout: Timeout = None) -> None:
        """Set some keys of the metadata, and leave the others. A value of None removes its key.

        Raises:
            NotFoundError: the conversation has no message yet.
            InvalidArgumentError: the metadata would take more than 4 KiB, or can't be saved.
        """
        _encode_metadata(changes)

        def relabel(seen: Seen) -> Change:
            merged = {**details_of(seen.head).metadata, **changes}
            kept = {key: value for key, value in merged.items() if value is not None or key not in changes}
            return self._relabel(seen, metadata=_encode_metadata(kept))

        await self._commit(relabel, timeout)

    async def assigned(self, *, timeout: Timeout = None) -> str | None:
        """Return the agent or person that the conversation is assigned to; None: nobody."""
        return details_of(await self._head(timeout)).assigned

    async def assign(self, to: str | None, *, timeout: Timeout = None) -> None:
        """Assign the conversation to an agent or person; None: nobody. Its owner stays.

        Raises `NotFoundError` if the conversation has no message yet.
        """
        await commit(self._store, lambda: self._prepare_assign(to, timeout=timeout), timeout=timeout)

    async def _prepare_assign(self, to: str | None, *, timeout: Timeout = None) -> Change:
        """Return the change of `assign`, to be combined with others in one transaction. It is refused if
        anything in the conversation changes after this call began.
        """
        _check_text(to, "assigned")
        seen, change = await self._begin_write(timeout)
        return await with_owner(self._store, change + self._relabel(seen, assigned=to), timeout)

    async def _commit(self, change_of: Callable[[Seen], Change], timeout: Timeout) -> None:
        async def prepare() -> Change:
            seen, change = await self._begin_write(timeout)
            return change + change_of(seen)

        await commit(self._store, prepare, timeout=timeout)

    async def _touch(self, timeout: Timeout) -> None:
        """Wake readers, and restart `keep`. If this is refused, another write has done both."""
        with suppress(OutOfRangeError):  # erased meanwhile
            seen, renewal = await self._begin_write(timeout)
            await send(self._store, renewal + self._relabel(seen), timeout)

    async def _begin_write(self, timeout: Timeout, at: datetime | None = None) -> tuple[Seen, Change]:
        """Return the head for a write that adds no message, and the change that restarts `keep`. The
        write must include `_relabel`.
        """
        index = self._index.copy()  # so that appends don't assume that the new index row is stored
        await index.clear(timeout)
        seen = await self._log.stored(timeout)
        if seen.head is None:
            raise NotFoundError(f"{self._what} has no message yet; append one first")
        self._check_owner(seen.head)
        return seen, index.written(seen.head, at or self._now(), moves=False)

    def _relabel(self, seen: Seen, **changes: Any) -> Change:
        """Return the change that writes the head again, which readers notice. Send it with the change of
        `_begin_write`: a conversation does not expire while its head is newer than its index row.
        """
        assert seen.head is not None
        label = seen.head.label
        if changes:
            label = encode_row(replace(decode_row(label, Titled, self._what), **changes))
        return self._log.prepare_relabel(seen, label)

    def _notes(self, head: LogHead | None) -> Notes:
        assert head is not None
        return Notes(self._store, self._key, head)

    async def _head(self, timeout: Timeout) -> LogHead | None:
        return None if await self._index.has_expired(timeout) else await self._log.head(timeout=timeout)

    def _check_owner(self, head: LogHead) -> None:
        check_owner(self._what, decode_row(head.label, Label, self._what).owner, self._owner)


def _check_text(text: str | None, field: str) -> None:
    """Raise InvalidArgumentError if a title or a name is empty or too long."""
    if text is not None:
        component(text, "conversation", field)
        check_length(f"the {field}", text, TITLE_CHARACTERS_MAX, field, "Cut it")


def _encode_metadata(metadata: Mapping[Any, Any]) -> bytes:
    """Encode metadata. Raises InvalidArgumentError."""
    if not isinstance(metadata, Mapping):
        raise InvalidArgumentError(f"metadata must be a dict, got {metadata!r:.80}", field="metadata")
    raw = codec.encode(dict(metadata), "metadata") if metadata else b""
    check_bytes("the metadata takes", raw, METADATA_BYTES_MAX, "metadata", "Each message writes it again")
    return raw
