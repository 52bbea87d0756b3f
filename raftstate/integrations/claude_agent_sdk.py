"""Stores transcripts of Claude's agent SDK, so that a session can be resumed on any machine.

    ("claude transcript", project, session, subpath, ...)    the entries of a transcript, see `state.log`
    ("claude session", project, session, subpath)            the summary of a transcript, for lists
    ("claude part", project, session, subpath, digest, n)    a part of an entry that is too large for a row

Each subagent of a session has a transcript under its subpath. The session's own transcript has the subpath
None.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

from claude_agent_sdk import fold_session_summary

import raftstate
from raftstate.errors import ConflictError, DataLossError
from raftstate.integrations._shared.batches import PART_BYTES, parts
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change, commit, unmoved
from raftstate.models.base.log.log import Append, Log, LogEntry
from raftstate.models.base.ownership import OwnedThings, is_anothers, refusing_others
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import Element, pack, prefix_range

_NAME_BYTES_MAX = 64
"""A longer name is hashed. So a key has room for three names, even if they consist of zero bytes."""
_APPEND_TIMEOUT_S = 60.0
"""The SDK waits for this long. It drops entries whose append has failed with a timeout, so an append must not
time out earlier.
"""
_IN_PARTS = b"in parts "
"""If an entry is too large for a row, the log has this text and the entry's digest instead of the entry. JSON
never begins with this text.
"""


class RaftSessionStore:
    """A store for `ClaudeAgentOptions(session_store=...)`.

    An entry with a `uuid` is stored only once, even if it is appended again. Calls raise the client's
    `RaftstateError`s.

    The SDK tries an `append` up to three times, but not again after a timeout. Then it drops the entries, and
    you receive a `MirrorErrorMessage`. To fill the gap, call its `import_session_to_store(session_id,
    sessions, directory=cwd)` on the machine where the agent ran. That also imports older sessions.

    Args:
        store: an asyncio client, as `raftstate.connect_async` returns it.
        owner: encrypt new sessions under this owner's key, so that `forget` takes them along. This needs a
            client with keys. Lists leave out other owners' sessions, and calls on one of those raise
            `InvalidArgumentError`. None: a session keeps the owner that it has; a new one is nobody's.
    """

    def __init__(self, store: raftstate.AsyncClient, *, owner: str | None = None) -> None:
        self._store = for_asyncio(store)
        self._owner = owner
        self._sessions = OwnedThings(self._store, "session")

    async def append(self, key: Mapping[str, Any], entries: list[Any]) -> None:
        """Append entries to a transcript. Up to 50 entries and 1 MB are stored together, or not at all."""
        items = [(entry.get("uuid") or None, json.dumps(entry).encode()) for entry in entries]
        store, log = self._sessions.of(_session(key), self._owner), self._log(key)
        for part in parts(items, lambda item: min(len(item[1]), PART_BYTES + 1)):
            await self._append(store, key, log, part)

    async def _append(
        self, store: Store, key: Mapping[str, Any], log: Log, items: list[tuple[str | None, bytes]]
    ) -> None:
        append: Append
        id, text = items[0]
        large = text if len(text) > PART_BYTES else b""
        if large:  # `parts` puts a large entry into a part of its own
            items = [(id, _IN_PARTS + _digest(large))]

        async def prepare() -> Change:
            nonlocal append
            parts_exist = await self._put_parts(store, key, large)
            append = await log.prepare_append(items, timeout=_APPEND_TIMEOUT_S)
            if not append.change.operations:  # all are stored already
                return append.change
            # If the transcript is new, an existing summary is left from an interrupted delete.
            row = None if append.begins else await self._store.get(_row_key(key), timeout=_APPEND_TIMEOUT_S)
            before = None if row is None else json.loads(row.value)["summary"]
            # Only new entries change the summary. A repeated entry could bring back an old title.
            stored = [each.data for each in append.entries if each.position > append.length]
            new = [json.loads(large or data) for data in stored]
            put = raftstate.Put(_row_key(key), _summary(key, before, new))
            return append.change + parts_exist + Change((), (put,))

        revision = await commit(store, prepare, timeout=_APPEND_TIMEOUT_S)
        log.appended(append, revision)

    async def _put_parts(self, store: Store, key: Mapping[str, Any], text: bytes) -> Change:
        """Store the text of a large entry in parts.

        Return conditions that the parts exist, because the session may be deleted before the entry is
        appended.
        """
        prefix = ("claude part", *_names(key), _digest(text))
        compares = []
        for number, first in enumerate(range(0, len(text), PART_BYTES)):
            put = raftstate.Put(pack((*prefix, number)), text[first : first + PART_BYTES])
            await store.txn().then(put).commit(timeout=_APPEND_TIMEOUT_S)
            compares.append(raftstate.where(put.key).exists())
        return Change(tuple(compares))

    async def _text(self, key: Mapping[str, Any], entry: LogEntry) -> bytes:
        """Return the text of an entry.

        Raises:
            ConflictError: the session was deleted meanwhile.
            DataLossError: parts of the entry are missing.
        """
        if not entry.data.startswith(_IN_PARTS):
            return entry.data
        digest = entry.data.removeprefix(_IN_PARTS)
        rows = scan(self._store, *prefix_range(("claude part", *_names(key), digest)))
        text = b"".join([row.value async for row in rows])
        if _digest(text) == digest:
            return text
        if await self._store.get(entry.key) is None:
            raise ConflictError("the session was deleted while it was read")
        raise DataLossError(f"entry {entry.id!r:.80} of session {key['session_id']!r:.80} is not complete")

    async def load(self, key: Mapping[str, Any]) -> list[Any] | None:
        """Return the entries of a transcript in their order; None: there is none.

        A resumed run begins with this call. If the session's owner was forgotten, appends after this call
        start it anew.
        """
        store = self._store if key.get("subpath") else self._sessions.keep(_session(key), self._owner)
        while True:
            entries = await self._log(key, store).page(limit=sys.maxsize)
            try:
                return [json.loads(await self._text(key, each)) for each in entries] or None
            except ConflictError:
                continue  # the session was deleted meanwhile

    async def list_sessions(self, project_key: str) -> list[Any]:
        """Return the id of each session of a project, and the time of its last change in ms since 1970."""
        return [
            {"session_id": each["session_id"], "mtime": each["mtime"]}
            for each in await self.list_session_summaries(project_key)
        ]

    async def list_session_summaries(self, project_key: str) -> list[Any]:
        """Return the SDK's summary of each session of a project."""
        rows = await self._read_summaries(self._store, project_key)
        return [each["summary"] for each in rows if each["subpath"] is None]

    async def list_subkeys(self, key: Mapping[str, Any]) -> list[str]:
        """Return the subpaths of a session's subagents."""
        listed = await self._read_summaries(self._checked(key), key["project_key"], key["session_id"])
        return [each["subpath"] for each in listed if each["subpath"] is not None]

    async def delete(self, key: Mapping[str, Any]) -> None:
        """Delete a transcript. For a session's own transcript, also delete those of its subagents.

        If this is interrupted, call it again.
        """
        subpaths = [] if key.get("subpath") else await self.list_subkeys(key)
        for each in (*({**key, "subpath": subpath} for subpath in subpaths), key):
            await self._log(each).delete()
            await commit(self._store, partial(self._prepare_unlist, each))

    async def _prepare_unlist(self, key: Mapping[str, Any]) -> Change:
        """Return the change that removes a deleted transcript's summary, and the parts of its large entries.

        If somebody has begun a new transcript with the same key, change nothing.
        """
        row_key = _row_key(key)
        row = await self._checked(key).get(row_key)
        if await self._log(key).head() is not None:
            return Change()
        start, end = prefix_range(("claude part", *_names(key)))
        return Change(
            (unmoved(row_key, row),), (raftstate.Delete(row_key), raftstate.Delete(start, range_end=end))
        )

    async def _read_summaries(self, store: Store, *names: str) -> list[Any]:
        prefix = ("claude session", *map(_component, names, ("project_key", "session_id")))
        rows = scan(store, *prefix_range(prefix))
        return [json.loads(row.value) async for row in rows if not is_anothers(row.owner, self._owner)]

    def _checked(self, key: Mapping[str, Any], store: Store | None = None) -> Store:
        return refusing_others(store or self._store, self._owner, f"session {key['session_id']!r:.80}")

    def _log(self, key: Mapping[str, Any], store: Store | None = None) -> Log:
        what = f"the transcript of session {key['session_id']!r:.80}"
        return Log(self._checked(key, store), ("claude transcript", *_names(key)), what=what)


def _digest(text: bytes) -> bytes:
    return hashlib.blake2b(text, digest_size=16).digest()


def _summary(key: Mapping[str, Any], before: Any, entries: list[Any]) -> bytes:
    """Return the new summary of a transcript, from the old one and the added entries."""
    subpath = key.get("subpath") or None
    summary = fold_session_summary(before, key, entries) if subpath is None else {}
    summary["mtime"] = time.time_ns() // 1_000_000
    return json.dumps({"subpath": subpath, "summary": summary}).encode()


def _session(key: Mapping[str, Any]) -> tuple[Element, ...]:
    """Return the prefix of a session's transcripts, which have one owner."""
    return "claude transcript", *_names(key)[:2]


def _row_key(key: Mapping[str, Any]) -> bytes:
    return pack(("claude session", *_names(key)))


def _names(key: Mapping[str, Any]) -> tuple[Element, ...]:
    subpath = key.get("subpath")
    return (
        _component(key["project_key"], "project_key"),
        _component(key["session_id"], "session_id"),
        _component(subpath, "subpath") if subpath else None,
    )


def _component(name: str, field: str) -> Element:
    return name_component(name, "transcript", _NAME_BYTES_MAX, field=field)
