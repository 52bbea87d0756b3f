"""Stores transcripts of Claude's agent SDK, so that a session can be resumed on any machine.

    ("claude transcript", project, session, subpath, ...)    the entries of a transcript, see `state.log`
    ("claude session", project, session, subpath)            the summary of a transcript, for lists
    ("claude part", project, session, subpath, digest, n)    a part of an entry that is too large for a row

Each subagent of a session has a transcript under its subpath. The session's own transcript has the subpath
None.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from typing import Any

from claude_agent_sdk import fold_session_summary

import raftstate
from raftstate.errors import ConflictError
from raftstate.integrations._shared.batches import TXN_BYTES, in_batches
from raftstate.integrations._shared.chats.claude_rows import NAME_BYTES_MAX, SUMMARY, Transcript, pointer_to
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change, commit
from raftstate.models.base.log.log import Append
from raftstate.models.base.ownership import OwnedObjects, is_anothers, refusing_others
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import Element, prefix_range
from raftstate.models.codec.nesting import check_levels
from raftstate.protocol.effects import whole_call

_APPEND_TIMEOUT_S = 60.0
"""The SDK waits for this long. It drops entries whose append has failed with a timeout, so an append must not
time out earlier.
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
        self._sessions = OwnedObjects(self._store, "session")

    @whole_call
    async def append(self, key: Mapping[str, Any], entries: list[Any]) -> None:
        """Append entries to a transcript. Up to 50 entries and 1 MB are stored together, or not at all."""
        for entry in entries:
            check_levels(entry, "an entry")
        items = [(entry.get("uuid") or None, json.dumps(entry).encode()) for entry in entries]
        transcript = self._open(key)
        store = self._sessions.of(transcript.session, self._owner)
        for part in in_batches(items, lambda item: min(len(item[1]), TXN_BYTES + 1)):
            await self._append(store, key, transcript, part)

    async def _append(
        self,
        store: Store,
        key: Mapping[str, Any],
        transcript: Transcript,
        items: list[tuple[str | None, bytes]],
    ) -> None:
        append: Append
        log = transcript.log
        row_key = transcript.summary_key
        id, text = items[0]
        large = text if len(text) > TXN_BYTES else b""
        if large:  # `parts` puts a large entry into a part of its own
            items = [(id, pointer_to(large))]

        async def prepare() -> Change:
            nonlocal append
            parts_exist = await transcript.put_parts(store, large, _APPEND_TIMEOUT_S)
            append = await log.prepare_append(items, timeout=_APPEND_TIMEOUT_S)
            if not append.change.operations:  # all are stored already
                return append.change
            # If the transcript is new, an existing summary is left from an interrupted delete.
            row = None if append.begins else await self._store.get(row_key, timeout=_APPEND_TIMEOUT_S)
            before = None if row is None else json.loads(row.value)["summary"]
            # Only new entries change the summary. A repeated entry could bring back an old title.
            stored = [each.data for each in append.entries if each.position > append.length]
            new = [json.loads(large or data) for data in stored]
            put = raftstate.Put(row_key, _summary(key, before, new))
            return append.change + parts_exist + Change((), (put,))

        revision = await commit(store, prepare, timeout=_APPEND_TIMEOUT_S)
        log.appended(append, revision)

    async def load(self, key: Mapping[str, Any]) -> list[Any] | None:
        """Return the entries of a transcript in their order; None: there is none.

        A resumed run begins with this call. If the session's owner was forgotten, appends after this call
        start it anew.
        """
        transcript = self._open(key)
        if not key.get("subpath"):
            transcript = self._open(key, self._sessions.keep(transcript.session, self._owner))
        while True:
            entries = await transcript.log.page(limit=sys.maxsize)
            try:
                return [json.loads(await transcript.text_of(each)) for each in entries] or None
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

    @whole_call
    async def delete(self, key: Mapping[str, Any]) -> None:
        """Delete a transcript. For a session's own transcript, also delete those of its subagents.

        If this is interrupted, call it again.
        """
        subpaths = [] if key.get("subpath") else await self.list_subkeys(key)
        for each in (*({**key, "subpath": subpath} for subpath in subpaths), key):
            await self._open(each).delete()

    async def _read_summaries(self, store: Store, *names: str) -> list[Any]:
        prefix = (SUMMARY, *map(_component, names, ("project_key", "session_id")))
        rows = scan(store, *prefix_range(prefix))
        return [json.loads(row.value) async for row in rows if not is_anothers(row.owner, self._owner)]

    def _checked(self, key: Mapping[str, Any], store: Store | None = None) -> Store:
        return refusing_others(store or self._store, self._owner, f"session {key['session_id']!r:.80}")

    def _open(self, key: Mapping[str, Any], store: Store | None = None) -> Transcript:
        return Transcript(self._checked(key, store), _names(key), key["session_id"])


def _summary(key: Mapping[str, Any], before: Any, entries: list[Any]) -> bytes:
    """Return the new summary of a transcript, from the old one and the added entries."""
    subpath = key.get("subpath") or None
    summary = fold_session_summary(before, key, entries) if subpath is None else {}
    summary["mtime"] = time.time_ns() // 1_000_000
    return json.dumps({"subpath": subpath, "summary": summary}).encode()


def _names(key: Mapping[str, Any]) -> tuple[Element, ...]:
    subpath = key.get("subpath")
    return (
        _component(key["project_key"], "project_key"),
        _component(key["session_id"], "session_id"),
        _component(subpath, "subpath") if subpath else None,
    )


def _component(name: str, field: str) -> Element:
    return name_component(name, "transcript", NAME_BYTES_MAX, field=field)
