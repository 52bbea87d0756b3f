"""Writes workflows and conversations without stamps and index rows. Also has a clock that tests move."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from raftstate.models import AsyncWorkflow
from raftstate.models.base import records
from raftstate.models.base.change import Change, commit
from raftstate.models.base.log.log import Append, Log
from raftstate.models.base.tuples import pack
from raftstate.models.codec import codec
from raftstate.models.conversation.index import Label
from raftstate.models.conversation.messages import Version
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.protocol.operations import Delete, Put


class Clock:
    """The time by which things expire. It stands still."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_ms = 1_700_000_000_000
        monkeypatch.setattr(records, "now_ms", lambda: self.now_ms)

    def tick(self, seconds: float) -> None:
        self.now_ms += int(seconds * 1000)


class _Unaware(WorkflowExpiry):
    async def refresh(self, timeout: float | None) -> None:
        return None

    async def _is_indexed(self, timeout: float | None) -> bool:
        return False

    def with_stamp(self, store: Any) -> Any:
        return store


def older_workflow(store: Any, name: str) -> AsyncWorkflow:
    return AsyncWorkflow(store, name, expiry=_Unaware(store, name))


class OlderConversation:
    def __init__(self, store: Any, name: str, owner: str = "ann") -> None:
        self._store = store
        self._label = msgspec.msgpack.encode(Label(name, owner))
        self._listed = pack(("conversation of", owner, name))
        self._log = Log(store, ("conversation", name), label=self._label)

    async def append(self, content: str, at: datetime | None = None) -> None:
        async def beside(append: Append) -> Change:
            return Change((), (Put(self._listed, self._label),) if append.begins else ())

        await self._log.append([(content, _message(content, at))], extra=beside)

    async def edit(self, id: str, content: str) -> bool:
        """Return whether there was such a message."""

        async def prepare() -> Change:
            entry = await self._log.find(id)
            return Change() if entry is None else self._log.prepare_rewrite(entry, _message(content, None))

        return bool(await commit(self._store, prepare))

    async def erase(self) -> None:
        await self._log.delete()
        await self._store.txn().then(Delete(self._listed)).commit()


def _message(content: str, at: datetime | None) -> bytes:
    return msgspec.msgpack.encode([Version(at or datetime.now(UTC), codec.encode(content))])
