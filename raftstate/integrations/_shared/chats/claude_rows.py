"""The rows of a transcript of Claude's agent SDK; `claude_agent_sdk` has the layout."""

from __future__ import annotations

import hashlib

import raftstate
from raftstate.errors import ConflictError, DataLossError
from raftstate.integrations._shared.batches import TXN_BYTES
from raftstate.models.base.change import Change, commit, unmoved
from raftstate.models.base.log.log import Log, LogEntry
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import Element, pack, prefix_range

SUMMARY = "claude session"
NAME_BYTES_MAX = 64
"""A longer name is hashed. So a key has room for three names, even if they consist of zero bytes."""
_IN_PARTS = b"in parts "
"""If an entry is too large for a row, the log has this text and the entry's digest instead of the entry. JSON
never begins with this text.
"""


class Transcript:
    """One transcript. `names`: its project, session and subpath, as they appear in keys."""

    def __init__(self, store: Store, names: tuple[Element, ...], session_id: str) -> None:
        self._store = store
        self._names = names
        self._session_id = session_id
        self.session = "claude transcript", *names[:2]
        """The prefix of the session's transcripts, which have one owner."""
        self.summary_key = pack((SUMMARY, *names))
        self.log = Log(store, (*self.session, names[2]), what=f"the transcript of session {session_id!r:.80}")

    async def put_parts(self, store: Store, text: bytes, timeout: Timeout) -> Change:
        """Store the text of a large entry in parts.

        Return conditions that the parts exist, because the session may be deleted before the entry is
        appended.
        """
        prefix = ("claude part", *self._names, _digest(text))
        compares = []
        for number, first in enumerate(range(0, len(text), TXN_BYTES)):
            put = raftstate.Put(pack((*prefix, number)), text[first : first + TXN_BYTES])
            await store.txn().then(put).commit(timeout=timeout)
            compares.append(raftstate.where(put.key).exists())
        return Change(tuple(compares))

    async def text_of(self, entry: LogEntry) -> bytes:
        """Return the text of an entry.

        Raises:
            ConflictError: the session was deleted meanwhile.
            DataLossError: parts of the entry are missing.
        """
        if not entry.data.startswith(_IN_PARTS):
            return entry.data
        digest = entry.data.removeprefix(_IN_PARTS)
        rows = scan(self._store, *prefix_range(("claude part", *self._names, digest)))
        text = b"".join([row.value async for row in rows])
        if _digest(text) == digest:
            return text
        if await self._store.get(entry.key) is None:
            raise ConflictError("the session was deleted while it was read")
        raise DataLossError(f"entry {entry.id!r:.80} of session {self._session_id!r:.80} is not complete")

    async def delete(self) -> None:
        """Delete the transcript. If this is interrupted, call it again."""
        await self.log.delete()
        await commit(self._store, self._prepare_unlist)

    async def _prepare_unlist(self) -> Change:
        """Return the change that removes a deleted transcript's summary, and the parts of its large entries.

        If somebody has begun a new transcript with the same key, change nothing.
        """
        row_key = self.summary_key
        row = await self._store.get(row_key)
        if await self.log.head() is not None:
            return Change()
        start, end = prefix_range(("claude part", *self._names))
        return Change(
            (unmoved(row_key, row),), (raftstate.Delete(row_key), raftstate.Delete(start, range_end=end))
        )


def pointer_to(text: bytes) -> bytes:
    """Return what the log has in place of an entry that `put_parts` has stored."""
    return _IN_PARTS + _digest(text)


def _digest(text: bytes) -> bytes:
    return hashlib.blake2b(text, digest_size=16).digest()
