"""Conversations: logs of messages. Each message is stored once, however often and by however many writers it
is sent.

    ("conversation", name, ...)            the log, see `log`
    ("conversation of", owner, name)       lists the conversations of an owner
    ("conversation pending", name, id)     a message that waits for an answer

These rows are written in the same transaction that stores a message or ends a conversation. A message is
stored with all its versions. The last version is current; the others are from before it was edited.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Any, TypeVar

import msgspec

from raftstate.calls.operations import Delete, Put
from raftstate.errors import ConflictError, InvalidArgumentError, OutOfRangeError
from raftstate.models import codec
from raftstate.models.arguments import check_whole, name_component, owner_component
from raftstate.models.change import Change, commit, unmoved
from raftstate.models.codec import decode_row
from raftstate.models.context import choose, estimate_tokens
from raftstate.models.instants import real_datetime
from raftstate.models.log import Append, Entry, Log
from raftstate.models.log_rows import OPEN, Head
from raftstate.models.messages import Message, Version, message_of, versions_of
from raftstate.models.scan import scan
from raftstate.models.store import Store
from raftstate.models.tuples import Element, pack, prefix_range

T = TypeVar("T")

PAGE = 100
NAME_BYTES_MAX = 100
"""In keys, a longer name, owner or id is replaced by its hash. So two of them fit into a key, even if they
consist of zeros, which take two bytes each.
"""


class _Label(msgspec.Struct, array_like=True, frozen=True):
    """The fixed properties of a conversation."""

    name: str
    owner: str | None


class _Pending(_Label, array_like=True, frozen=True):
    id: str


async def conversations(store: Store, owner: str | None, pending: bool) -> AsyncIterator[str]:
    """Yield the names of conversations: those of `owner`, or all if it is None. `pending`: only those with
    unanswered messages.
    """
    place: tuple[Element, ...] = ("conversation",)
    if pending:
        place = ("conversation pending",)
    elif owner is not None:
        place = ("conversation of", owner_component(owner, "conversation"))
    last = None
    async for row in scan(store, *prefix_range(place)):
        raw = decode_row(row.value, Head, "a conversation").label if place == ("conversation",) else row.value
        label = decode_row(raw, _Label, "the name of a conversation")
        if label.name != last and owner in (None, label.owner):
            last = label.name
            yield last


class AsyncConversation:
    """The messages of a conversation. `AsyncClient.conversation` makes it.

    Any number of programs may write to it.

    Args:
        store: the store that holds it.
        name: the conversation's name; not empty.
        owner: the conversation's owner; see `AsyncClient.conversation`.
        now: the clock for `created_at`.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        owner: str | None = None,
        *,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.name = name
        self._store = store
        self._owner = owner
        self._now = now
        self._key = _component(name, "conversation")
        if owner is not None:
            owner_component(owner, "conversation")
        self._label = msgspec.msgpack.encode(_Label(name, owner))
        self._what = f"conversation {name!r}"
        self._log = Log(
            store,
            ("conversation", self._key),
            label=self._label,
            check=self._check_owner,
            what=self._what,
            unit="message",
        )

    async def append(
        self,
        content: object,
        *,
        id: str | None = None,
        after: int | None = None,
        pending: bool = False,
        answers: str | list[str] | None = None,
        timeout: float | None = None,
    ) -> Message:
        """Add a message at the end. When this returns, a majority of the nodes has it on disk.

        Args:
            content: plain data, for example a dict with `role` and `content`; see `raftstate.models.codec`.
            id: the message's id. If a message with this id exists, nothing is stored, and `new` is False in
                the result. None: a new id.
            after: the position of the last message that the caller has seen; 0: none. None: don't check for
                messages that others have added.
            pending: mark the message as waiting for an answer; see `pending`.
            answers: the id of the pending message that this one answers, or a list of ids.
            timeout: seconds for each request to the store.

        Returns:
            The stored message. If the id existed already, that is the first message with this id.

        Raises:
            ConflictError: there are already messages after `after`, a message in `answers` is no longer
                pending, or the list is empty. Nothing was stored.
            InvalidArgumentError: the message contains something that can't be saved.
        """
        if after is not None:
            check_whole(after, "after", 0)
        data = msgspec.msgpack.encode([Version(real_datetime(self._now()), codec.encode(content, "content"))])

        async def notes(append: Append) -> Change:
            return await self._notes(append, pending, answers, timeout)

        [entry] = await self._log.append([(id, data)], after=after, beside=notes, timeout=timeout)
        return message_of(entry).noted(entry.is_new)

    async def _notes(
        self, append: Append, pending: bool, answers: str | list[str] | None, timeout: float | None
    ) -> Change:
        """Return the other writes that go with a message."""
        change = Change((), self._begin() if append.begins else ())
        if pending:
            [entry] = append.entries
            note = msgspec.msgpack.encode(
                _Pending(self.name, decode_row(append.head.label, _Label, self._what).owner, entry.id)
            )
            change += Change((), (Put(self._key_of_pending(entry.id), note),))
        if answers == []:
            raise ConflictError(f"no message of {self._what} waits for this answer; nothing was stored")
        questions = answers if answers is None or isinstance(answers, list) else [answers]
        for question in dict.fromkeys(questions or ()):
            key = self._key_of_pending(question)
            row = await self._store.get(key, timeout=timeout)
            if row is None:
                raise ConflictError(
                    f"message {question!r:.80} of {self._what} does not wait for an answer; nothing was"
                    " stored"
                )
            change += Change((unmoved(key, row),), (Delete(key),))
        return change

    async def pending(self, *, timeout: float | None = None) -> list[Message]:
        """Return the unanswered messages, in order.

        These are the messages stored with `pending=True` that no message `answers` and nobody has
        acknowledged. After a restart, a program finds here what it still has to do.
        """
        found = [await self._log.find(id, timeout=timeout) for id in await self._waiting(None, timeout)]
        return sorted((message_of(entry) for entry in found if entry), key=lambda message: message.position)

    async def _waiting(self, revision: int | None, timeout: float | None) -> set[str]:
        """Return the ids of the unanswered messages at a revision of the store; None: now."""
        rows = scan(self._store, *self._all_pending(), revision=revision, timeout=timeout)
        return {
            decode_row(row.value, _Pending, f"a pending message of {self._what}").id async for row in rows
        }

    async def acknowledge(self, id: str, *, timeout: float | None = None) -> None:
        """Mark a message as no longer pending. Repeating this has no effect.

        Raises `OutOfRangeError` if there is no message with this id.
        """
        await self._find(id, timeout)
        await self._store.txn().then(Delete(self._key_of_pending(id))).commit(timeout=timeout)

    async def edit(self, id: str, content: object, *, timeout: float | None = None) -> Message:
        """Replace the content of a message, here and in all forks that share it.

        `Message.edits` keeps the old content until the conversation is erased. Repeating an edit has no
        effect.

        Args:
            id: the message's id.
            content: as for `append`.
            timeout: seconds for each request to the store.

        Returns:
            The edited message.

        Raises:
            OutOfRangeError: there is no message with this id.
            InvalidArgumentError: the new content can't be saved.
        """
        version = Version(real_datetime(self._now()), codec.encode(content, "content"))
        entry: Entry

        async def prepare() -> Change:
            nonlocal entry
            entry = await self._find(id, timeout)
            versions = versions_of(entry)
            if versions[-1].content == version.content:
                return Change()
            data = msgspec.msgpack.encode([*versions, version])
            change = self._log.prepare_rewrite(entry, data)
            entry = entry._replace(data=data)
            return change

        await commit(self._store, prepare, timeout=timeout)
        return message_of(entry)

    async def messages(
        self,
        *,
        after: int = 0,
        before: int | None = None,
        limit: int = PAGE,
        timeout: float | None = None,
    ) -> list[Message]:
        """Return up to `limit` messages in order: the first ones after position `after`, or with `before`,
        the last ones before that position.
        """
        check_whole(after, "after", 0)
        check_whole(limit, "limit", 1)
        if before is not None:
            check_whole(before, "before", 1)
        page = await self._log.page(after=after, before=before, limit=limit, timeout=timeout)
        return [message_of(entry) for entry in page]

    async def latest(self, limit: int = PAGE, *, timeout: float | None = None) -> list[Message]:
        """Return the last `limit` messages, in order."""
        return await self.messages(before=OPEN, limit=limit, timeout=timeout)

    async def length(self, *, timeout: float | None = None) -> int:
        """Return the number of messages, which is the position of the last one."""
        head = await self._log.head(timeout=timeout)
        return 0 if head is None else head.length

    async def owner(self, *, timeout: float | None = None) -> str | None:
        """Return the owner. None: the conversation has no owner, or no messages yet."""
        head = await self._log.head(timeout=timeout)
        return None if head is None else decode_row(head.label, _Label, self._what).owner

    async def context(
        self,
        max_tokens: int,
        *,
        answers: str | list[str] | None = None,
        count: Callable[[Any], int] = estimate_tokens,
        timeout: float | None = None,
    ) -> list[Any]:
        """Return the contents of the last messages that fit into a model's context, in order. System messages
        at the beginning of the conversation always come first.

        Providers refuse tool calls without results and results without tool calls, and some require that the
        user speaks first. The returned list is repaired accordingly; the stored messages don't change (see
        `raftstate.models.tool_calls`). If the list would end with an answer, unanswered messages are moved to
        the end.

        Args:
            max_tokens: the maximum for all messages together.
            answers: the pending messages that the model is to answer, as for `append`. Other pending messages
                are left out, so that each gets one answer. None: all are in.
            count: returns the number of tokens in a message's content. The default is a quarter of its
                letters, plus 1,600 for each image.
            timeout: seconds for each request to the store.

        Returns:
            The contents. The list is empty if not even the last message fits.
        """
        check_whole(max_tokens, "max_tokens", 0)
        asked = None if answers is None else {answers} if isinstance(answers, str) else {*answers}
        while True:
            try:
                # Read what is pending as of the same revision as the messages. Otherwise a question could be
                # in the list whose answer came a moment too late for it.
                head, revision = await self._log.head_now(timeout=timeout)
                if head is None:
                    return []
                waiting = await self._waiting(revision, timeout)
                return await choose(self._log, head, waiting, asked, max_tokens, count, timeout)
            except (ConflictError, OutOfRangeError):
                continue  # erased meanwhile

    async def fork(
        self,
        name: str,
        *,
        after: str | int | None = None,
        owner: str | None = None,
        timeout: float | None = None,
    ) -> AsyncConversation:
        """Return a new conversation that begins with messages of this one and then continues on its own.

        The messages are shared, not copied. Repeating a fork at the same message has no effect.

        Args:
            name: the new conversation's name.
            after: id or position of the last shared message; None: the last one.
            owner: the new conversation's owner; None: the same as here.
            timeout: seconds for each request to the store.

        Raises:
            OutOfRangeError: there is no such message.
            ConflictError: a different conversation has that name.
            InvalidArgumentError: the fork exists, but has another owner.
        """
        if after is not None and not isinstance(after, str):
            check_whole(after, "after", 1)
        fork: AsyncConversation

        async def prepare() -> Change:
            nonlocal fork
            if isinstance(after, str):
                position = (await self._find(after, timeout)).position
            else:
                position = after or await self.length(timeout=timeout)
            new_owner = owner if owner is not None else await self.owner(timeout=timeout)
            fork = AsyncConversation(self._store, name, new_owner, now=self._now)
            change = await self._log.prepare_fork(fork._log, position, timeout=timeout)
            return change + Change((), fork._begin()) if change.operations else change

        await commit(self._store, prepare, timeout=timeout)
        return fork

    async def erase(self, *, forks: bool = False, timeout: float | None = None) -> list[str]:
        """Delete all messages and their history. They become unreadable at once, and their bytes leave the
        disks of all nodes within minutes. The next message begins a new conversation.

        Messages shared with another conversation stay until that one is erased, too. If this call is
        interrupted, repeat it.

        Args:
            forks: also erase all forks that share messages first written here.
            timeout: seconds for each request to the store.

        Returns:
            The names of other conversations that still contain some of the messages.
        """
        while forks and (labels := await self._log.forks(timeout=timeout)):
            for name in _names(labels):
                # This conversation records what is left to do. So a repeated call finishes it, even if the
                # fork is no longer known.
                await AsyncConversation(self._store, name)._end(self._log, timeout)
        await self._end(None, timeout)
        sharing = _names(await self._log.clean(timeout=timeout))
        # Erasing any key erases the history of all keys. Nobody writes this one.
        await self._store.erase(pack(("conversation erased",)), timeout=timeout)
        return sharing

    async def _end(self, of: Log | None, timeout: float | None) -> None:
        """End the log (see `Log.prepare_delete`), and delete the rows that belong to its messages."""

        async def prepare() -> Change:
            change = await self._log.prepare_delete(of=of, timeout=timeout)
            owner = await self.owner(timeout=timeout)
            start, end = self._all_pending()
            notes = [Delete(start, range_end=end)]
            if owner is not None:
                notes.append(Delete(self._key_of_list(owner)))
            return change + Change((), tuple(notes)) if change.operations else change

        await commit(self._store, prepare, timeout=timeout)

    async def _find(self, id: str, timeout: float | None) -> Entry:
        entry = await self._log.find(id, timeout=timeout)
        if entry is None:
            raise OutOfRangeError(f"{self._what} has no message {id!r:.80}", field="id")
        return entry

    def _check_owner(self, head: Head) -> None:
        owner = decode_row(head.label, _Label, self._what).owner
        if self._owner not in (None, owner):
            whose = "nobody" if owner is None else f"{owner!r:.80}"
            raise InvalidArgumentError(
                f"{self._what} belongs to {whose}, not to {self._owner!r:.80}; choose another name, or open"
                " it without an owner",
                field="owner",
            )

    def _begin(self) -> tuple[Any, ...]:
        """Return the operations that add a new conversation to the lists."""
        return () if self._owner is None else (Put(self._key_of_list(self._owner), self._label),)

    def _key_of_list(self, owner: str) -> bytes:
        return pack(("conversation of", owner_component(owner, "conversation"), self._key))

    def _key_of_pending(self, id: str) -> bytes:
        return pack(("conversation pending", self._key, _component(id, "message", "id")))

    def _all_pending(self) -> tuple[bytes, bytes]:
        return prefix_range(("conversation pending", self._key))


def _component(name: str, what: str, field: str = "name") -> Element:
    return name_component(name, what, NAME_BYTES_MAX, field=field)


def _names(labels: list[bytes]) -> list[str]:
    return [decode_row(label, _Label, "the name of a conversation").name for label in labels]
