"""The items of LangGraph's store in `raftstate export` and `import`. This needs no LangGraph."""

from __future__ import annotations

import hashlib
import json
from collections.abc import AsyncIterator, Iterable
from datetime import UTC, datetime

import msgspec
from typing_extensions import override

from raftstate.admin.export.keys import RowObject
from raftstate.admin.export.lines import Fields, Line, Name, Part, Wanted
from raftstate.admin.export.times import SECONDS_MAX, Moment, Seconds, at_ms, deadline_of
from raftstate.admin.export.values import Data, to_json
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import records
from raftstate.models.base.scan import scan
from raftstate.models.base.search import NUMBER_BYTES
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import prefix_range
from raftstate.models.codec import codec
from raftstate.models.maintenance import langgraph_items as items

_LATEST_S = datetime(9998, 1, 1, tzinfo=UTC).timestamp()
"""A TTL may be infinite, and the times of a line are not."""


class EmbeddingsFields(Fields, frozen=True, kw_only=True):
    """Embeddings, as floats of 32 bits. They are dropped if the value was edited; see `value_hash`."""

    value_hash: str
    base64: tuple[bytes, ...]


class ItemLine(RowObject, frozen=True, kw_only=True, tag="store item"):
    """An item. `name` is its key, and `keep` its TTL. Only encrypted items have owners."""

    namespace: tuple[str, ...]
    name: str
    owner: Name | None = None
    value: Data
    created_at: Moment | None = None
    updated_at: Moment | None = None
    keep: Seconds | None = None
    expires_at: Moment | None = None
    embeddings: EmbeddingsFields | None = None

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return *self.namespace, self.name

    @property
    @override
    def key(self) -> bytes:
        return items.key_of(self.namespace, self.name)

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        """A wanted name is a namespace with dots, and includes those below it."""
        if wanted.owner is not None and store.encryption is None:
            return
        prefix = [] if wanted.name is None else wanted.name.split(".")
        async for row in scan(store, *prefix_range((items.KIND, *prefix))):
            if wanted.owner in (None, row.owner):
                line = _line_of(row)
                if not line.is_expired(store):
                    yield line

    @override
    def check(self, parts: Iterable[Part], store: Store) -> None:
        if not isinstance(codec.decode(self.value.raw), dict):
            raise InvalidArgumentError('its "value" must be a JSON object')
        if self.embeddings and any(len(each) % NUMBER_BYTES for each in self.embeddings.base64):
            raise InvalidArgumentError('its "embeddings" are damaged; remove that field')
        super().check(parts, store)

    @override
    def is_live(self, row: Row, store: Store) -> bool:
        expires_at = items.value_in(row).expires_at
        return not expires_at or 1_000 * expires_at > records.earlier_ms(store)

    @override
    def encoded(self) -> bytes:
        now = at_ms(records.now_ms())
        given = self.embeddings
        embeddings = given.base64 if given and given.value_hash == _hash(self.value.raw) else ()
        value = items.ItemValue(
            value=self.value.raw,
            created_at=self.created_at or now,
            updated_at=self.updated_at or now,
            ttl_minutes=None if self.keep is None else self.keep / 60,
            expires_at=deadline_of(self)[1] / 1_000,
            # The first version can read the row, too, if there are no embeddings.
            embeddings=msgspec.Raw(msgspec.msgpack.encode(embeddings or {})),
        )
        return msgspec.msgpack.encode(value)


def _line_of(row: Row) -> ItemLine:
    namespace, name = items.names_in(row)
    value = items.value_in(row)
    embeddings = tuple(items.embeddings_of(value))
    return ItemLine(
        namespace=namespace,
        name=name,
        owner=str(row.owner) if row.owner else None,
        value=Data(value.value),
        created_at=value.created_at,
        updated_at=value.updated_at,
        keep=min(60 * value.ttl_minutes, SECONDS_MAX) if value.ttl_minutes else None,
        expires_at=at_ms(round(1_000 * min(value.expires_at, _LATEST_S))) if value.expires_at else None,
        embeddings=EmbeddingsFields(value_hash=_hash(value.value), base64=embeddings) if embeddings else None,
    )


def _hash(raw: bytes) -> str:
    """Hash a value. A tool that only sorts its keys has not edited it."""
    text = json.dumps(to_json(codec.decode(raw)), sort_keys=True)
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
