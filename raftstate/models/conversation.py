"""Conversations: logs of messages. Each message is stored once, however often and by however many writers it
is sent.

    ("conversation", name, ...)            the log, see `log`
    ("conversation of", owner, name)       lists the conversations of an owner
    ("conversation pending", name, id)     a message that waits for an answer

These rows, and those of `cards`, are written in the same transaction that stores a message or ends a
conversation. A message is stored with all its versions. The last version is current; the others are from
before it was edited.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, TypeVar

import msgspec

from raftstate.calls.operations import Delete, Put
from raftstate.errors import ConflictError, InvalidArgumentError, OutOfRangeError
from raftstate.models import codec
from raftstate.models.arguments import check_whole, owner_component
from raftstate.models.cards import PENDING, Cards, Label, Titled, component
from raftstate.models.change import Change, commit, unmoved
from raftstate.models.codec import decode_row
from raftstate.models.context import choose, estimate_tokens
from raftstate.models.instants import real_datetime
from raftstate.models.keeping import FOR_EVER, Keep, keep_ms_of
from raftstate.models.log import Append, Entry, Log
from raftstate.models.log_rows import OPEN, Head
from raftstate.models.messages import Message, Version, message_of, versions_of
from raftstate.models.scan import scan
from raftstate.models.store import Store
from raftstate.models.tuples import pack, prefix_range

T = TypeVar("T")

PAGE = 100
TITLE_LETTERS_MAX = 1_000
"""Each message writes the title again."""
_EDITS_WITH_CARD_MAX = 3
"""How often an edit tries to write the card, too. Each message moves the card, so the edit of a busy
conversation would be refused for ever.
"""


class _Pending(Label, array_like=True, frozen=True):
    id: str


class AsyncConversation:
    """The messages of a conversation. `AsyncClient.conversation` makes it.

    Any number of programs may write to it.

    Args:
        store: the store that holds it.
        name: the conversation's name; not empty.
        owner: the conversation's owner; see `AsyncClient.conversation`.
        now: the clock for `created_at`.
        title, keep: see `AsyncClient.conversation`.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        owner: str | None = None,
        *,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
        title: str | None = None,
        keep: Keep = None,
    ) -> None:
        self.name = name
        self._store = store
        self._owner = owner
        self._now = now
        self._cards = Cards(store, name, keep_ms_of(keep))
        self._tidies = keep is not None
        """Whether a first message is still to delete some conversations that have expired."""
        self._key = self._cards.component
        if owner is not None:
            owner_component(owner, "conversation")
        self._what = f"conversation {name!r}"
        self._log = Log(
            store,
            ("conversation", self._key),
            label=_label(name, owner, title),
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
        now = real_datetime(self._now())
        data = msgspec.msgpack.encode([Version(now, codec.encode(content, "content"))])
        if self._cards.seen is not None and self._cards.seen.is_due:
            await self._cards.clear(timeout)

        async def notes(append: Append) -> Change:
            if append.begins and self._tidies:
                self._tidies = False
                await self._cards.clear_others(timeout)
            return await self._notes(append, pending, answers, timeout) + self._cards.written(
                append.head, now
            )

        [entry] = await self._log.append(
            [(id, data)],
            after=after,
            beside=notes,
            refresh=lambda: self._cards.clear(timeout),
            timeout=timeout,
        )
        return message_of(entry).noted(entry.is_new)

    async def _notes(
        self, append: Append, pending: bool, answers: str | list[str] | None, timeout: float | None
    ) -> Change:
        """Return the other writes that go with a message."""
        change = Change((), self._begin() if append.begins else ())
        if pending:
            [entry] = append.entries
            note = msgspec.msgpack.encode(
                _Pending(self.name, decode_row(append.head.label, Label, self._what).owner, entry.id)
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
        if await self._cards.has_expired(timeout):
            return []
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
        await self._cards.clear(timeout)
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
        await self._cards.clear(timeout)
        attempts = 0

        async def prepare() -> Change:
            nonlocal entry, attempts
            entry = await self._find(id, timeout)
            versions = versions_of(entry)
            if versions[-1].content == version.content:
                return Change()
            data = msgspec.msgpack.encode([*versions, version])
            change = self._log.prepare_rewrite(entry, data)
            if (attempts := attempts + 1) <= _EDITS_WITH_CARD_MAX:
                change += await self._renewal(version.at, timeout)
            entry = entry._replace(data=data)
            return change

        await commit(self._store, prepare, timeout=timeout)
        return message_of(entry)

    async def _renewal(self, now: datetime, timeout: float | None) -> Change:
        """Return the change that lets the time to keep the conversation begin anew."""
        cards = self._cards.copy()  # appends must not take this card for written
        await cards.look(timeout)
        if cards.keep_ms == FOR_EVER and (cards.seen is None or cards.seen.keep_ms == FOR_EVER):
            return Change()
        head = await self._log.head(timeout=timeout)
        return Change() if head is None else cards.written(head, now, moves=False)

    async def set_title(self, title: str | None, *, timeout: float | None = None) -> None:
        """Give the conversation a title for lists, of up to 1,000 letters; None: remove it.

        Raises `OutOfRangeError` if the conversation has no message yet.
        """
        _label(self.name, None, title)

        async def prepare() -> Change:
            await self._cards.clear(timeout)
            cards, seen = self._cards.copy(), await self._log.stored(timeout)
            if seen.head is None:
                raise OutOfRangeError(
                    f"{self._what} has no message yet; append one first, or open it with title="
                )
            owner = decode_row(seen.head.label, Label, self._what).owner
            change = self._log.prepare_relabel(seen, _label(self.name, owner, title))
            return change + cards.written(seen.head, self._now(), moves=False)

        await commit(self._store, prepare, timeout=timeout)

    async def title(self, *, timeout: float | None = None) -> str | None:
        """Return the title. None: the conversation has no title, or no messages yet."""
        head = await self._head(timeout)
        return None if head is None else decode_row(head.label, Titled, self._what).title

    async def _head(self, timeout: float | None) -> Head | None:
        return None if await self._cards.has_expired(timeout) else await self._log.head(timeout=timeout)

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
        if await self._cards.has_expired(timeout):
            return []
        page = await self._log.page(after=after, before=before, limit=limit, timeout=timeout)
        return [message_of(entry) for entry in page]

    async def latest(self, limit: int = PAGE, *, timeout: float | None = None) -> list[Message]:
        """Return the last `limit` messages, in order."""
        return await self.messages(before=OPEN, limit=limit, timeout=timeout)

    async def length(self, *, timeout: float | None = None) -> int:
        """Return the number of messages, which is the position of the last one."""
        head = await self._head(timeout)
        return 0 if head is None else head.length

    async def owner(self, *, timeout: float | None = None) -> str | None:
        """Return the owner. None: the conversation has no owner, or no messages yet."""
        head = await self._head(timeout)
        return None if head is None else decode_row(head.label, Label, self._what).owner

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
        if await self._cards.has_expired(timeout):
            return []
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

        The messages are shared, not copied. Repeating a fork at the same message has no effect. The fork has
        no title, and the same `keep`.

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
        await self._cards.clear(timeout)

        async def prepare() -> Change:
            nonlocal fork
            if isinstance(after, str):
                position = (await self._find(after, timeout)).position
            else:
                position = after or await self.length(timeout=timeout)
            new_owner = owner if owner is not None else await self.owner(timeout=timeout)
            fork = AsyncConversation(self._store, name, new_owner, now=self._now)
            await fork._cards.clear(timeout)
            return await self._log.prepare_fork(fork._log, position, beside=listed, timeout=timeout)

        def listed(head: Head) -> Change:
            return Change((), fork._begin()) + fork._cards.copy(self._cards.keep_ms).written(
                head, self._now()
            )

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
                await Cards(self._store, name).end(self._log, timeout)
        await self._head(timeout)  # another owner's is refused
        await self._cards.copy().end(None, timeout)
        sharing = _names(await self._log.clean(timeout=timeout))
        # Erasing any key erases the history of all keys. Nobody writes this one.
        await self._store.erase(pack(("conversation erased",)), timeout=timeout)
        return sharing

    async def _find(self, id: str, timeout: float | None) -> Entry:
        entry = await self._log.find(id, timeout=timeout)
        if entry is None:
            raise OutOfRangeError(f"{self._what} has no message {id!r:.80}", field="id")
        return entry

    def _check_owner(self, head: Head) -> None:
        owner = decode_row(head.label, Label, self._what).owner
        if self._owner not in (None, owner):
            whose = "nobody" if owner is None else f"{owner!r:.80}"
            raise InvalidArgumentError(
                f"{self._what} belongs to {whose}, not to {self._owner!r:.80}; choose another name, or open"
                " it without an owner",
                field="owner",
            )

    def _begin(self) -> tuple[Any, ...]:
        """Return the operations that add a new conversation to the lists."""
        if self._owner is None:
            return ()
        return (Put(self._cards.owned_key(self._owner), _label(self.name, self._owner, None)),)

    def _key_of_pending(self, id: str) -> bytes:
        return pack((PENDING, self._key, component(id, "message", "id")))

    def _all_pending(self) -> tuple[bytes, bytes]:
        return prefix_range((PENDING, self._key))


def _label(name: str, owner: str | None, title: str | None) -> bytes:
    """Encode a label. Raises InvalidArgumentError for a bad title."""
    if title is None:
        return msgspec.msgpack.encode(Label(name, owner))
    component(title, "conversation", "title")
    if len(title) > TITLE_LETTERS_MAX:
        raise InvalidArgumentError(
            f"the title has {len(title):,} letters; the limit is {TITLE_LETTERS_MAX:,}. Cut it", field="title"
        )
    return msgspec.msgpack.encode(Titled(name, owner, title))


def _names(labels: list[bytes]) -> list[str]:
    return [decode_row(label, Label, "the name of a conversation").name for label in labels]
