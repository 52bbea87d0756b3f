"""Exports and imports web sessions. `lines` has the format.

Like the store, an export has only the hash of each secret, so no cookie can be made from it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Self

import msgspec
from msgspec.structs import replace
from typing_extensions import override

from raftstate.admin.export.checks import require_size
from raftstate.admin.export.lines import Count, Found, Line, Name, ObjectLine, Part, Wanted
from raftstate.admin.export.staging import (
    LONG_AGO_MS,
    apply,
    concurrent_change_error,
    operation_batches,
    sealed_for,
)
from raftstate.admin.export.times import Moment, Seconds, at_ms, deadline_of, keep_fields, ms_of
from raftstate.admin.export.values import Data, data_of
from raftstate.errors import InvalidArgumentError
from raftstate.models.base.log.log import ENTRY_BYTES_MAX
from raftstate.models.base.names import map_in_batches
from raftstate.models.base.store import Store
from raftstate.models.web_session.contents import KEY_BYTES_MAX, key_bytes
from raftstate.models.web_session.rows import HANDLE_LENGTH, SessionRecord, SessionRows, is_token
from raftstate.protocol.operations import Put


class SessionLine(ObjectLine, frozen=True, kw_only=True, tag="session"):
    """A session. `name` is its handle."""

    name: Name
    owner: Name | None = None
    values: dict[str, Data] = msgspec.field(default_factory=dict)
    schema: Count = 0
    created_at: Moment
    used_at: Moment
    issued_at: Moment | None = None
    keep: Seconds | None = None
    expires_at: Moment
    secret_hash: bytes

    @override
    def with_deadline(self, store: Store, *, renews: bool) -> Self:
        """A session that has ended stays ended, or its cookie would work again."""
        return super().with_deadline(store, renews=False)

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        rows = SessionRows(store, None)
        handles = (each.id async for each in rows.living(wanted.owner) if wanted.name in (None, each.id))
        async for _, stored in map_in_batches(handles, rows.read):
            if stored is not None:
                record = stored.record
                yield cls(
                    name=record.id,
                    owner=record.owner,
                    values={key: data_of(row.value) for key, row in stored.rows.items()},
                    schema=record.schema,
                    created_at=at_ms(record.created_ms),
                    used_at=at_ms(record.used_ms),
                    issued_at=at_ms(record.issued_ms) if record.issued_ms else None,
                    secret_hash=record.secret_hash,
                    **keep_fields(record.keep_ms, record.until_ms),
                )

    @override
    def check(self, parts: Iterable[Part], store: Store) -> None:
        if not is_token(self.name, HANDLE_LENGTH):
            raise InvalidArgumentError("this is not the name of a session; only the store makes them")
        for key, value in self.values.items():
            require_size(key_bytes(key), KEY_BYTES_MAX, f"the key {key!r:.80}")
            require_size(len(value.raw), ENTRY_BYTES_MAX, f"the value of {key!r:.80}")

    @override
    async def find(self, store: Store) -> Found | None:
        record = await SessionRows(store, None).stored(self.name)
        return None if record is None or record.is_expired(store) else Found(record.owner)

    @override
    async def write(self, parts: Iterable[Part], store: Store, *, replaces: bool) -> bool:
        rows = SessionRows(store, None)
        old = await rows.stored(self.name)
        if old is not None:
            if not replaces and not old.is_expired(store):
                raise concurrent_change_error()
            await apply(store, rows.removal(old))
        keep_ms, until_ms = deadline_of(self)
        record = SessionRecord(
            self.name,
            until_ms,
            secret_hash=self.secret_hash,
            owner=self.owner,
            created_ms=ms_of(self.created_at),
            used_ms=ms_of(self.used_at),
            keep_ms=keep_ms,
            schema=self.schema,
            issued_ms=ms_of(self.issued_at) if self.issued_at else 0,
        )
        owner = await sealed_for(store, self.owner)
        puts = (Put(rows.key("record", self.name, key), value.raw) for key, value in self.values.items())
        changes = operation_batches(puts)
        old = None
        for change in changes:
            new = record if change is changes[-1] else replace(record, until_ms=LONG_AGO_MS)
            old = replace(new, revision=await apply(store, (rows.change(old, new) + change).owned_by(owner)))
        return True
